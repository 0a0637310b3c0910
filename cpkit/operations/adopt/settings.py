"""Translate a running cluster's settings into inventory variables, and list those that have no variable."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Network
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from pydantic import ValidationError
from ruamel.yaml import YAML

from cpkit.inventory.schema import variables_schema
from cpkit.inventory.spec import ClusterSpec
from cpkit.inventory.validators import API_PORT
from cpkit.layout.network import host_port
from cpkit.layout.paths import PKI
from cpkit.operations.adopt.refusals import external_members
from cpkit.paths import ansible_root
from cpkit.pki.certificates import certificate_from_pem, sans_of
from cpkit.snapshot.adoption import FoundCluster, Machine, Process
from cpkit.text import join

ROLES = {
    "etcd": "etcd",
    "kube-apiserver": "kube_apiserver",
    "kube-controller-manager": "kube_controller_manager",
    "kube-scheduler": "kube_scheduler",
}
# Variable -> the etcd flag that it sets, and etcd's default.
ETCD = {
    "etcd_data_dir": ("data-dir", "/var/lib/etcd"),
    "etcd_quota_backend_bytes": ("quota-backend-bytes", str(2 << 30)),
    "etcd_auto_compaction_retention": ("auto-compaction-retention", "0"),
    "etcd_heartbeat_interval_ms": ("heartbeat-interval", "100"),
    "etcd_election_timeout_ms": ("election-timeout", "1000"),
}
ONLY_AT_FIRST = re.compile("initial-(cluster|election)|force-new-cluster")  # etcd ignores these once it has data
OF_KUBESPRAY = re.compile("name|(peer-)?(cert|key|trusted-ca)-file|etcd-(ca|cert|key)file")
KUBELET = {"config", "kubeconfig", "bootstrap-kubeconfig", "container-runtime-endpoint", "pod-infra-container-image"}
ISSUER = "service-account-issuer"  # the first value issues tokens; the others go in kube_apiserver_earlier_issuers
FILE = re.compile("(file|config)$")  # flags that point to a file with more settings
REFERENCE = re.compile(r"\{\{ (\w+)(?: \| cpkit_host_port\((\d+)\))? \}\}")
LONGEST = 100  # maximum characters shown for a value
NOTHING: tuple[object, ...] = (None, "", "0", "0s", {}, [])


@dataclass(frozen=True)
class Settings:
    """The inventory's variables, and the settings that an inventory cannot represent."""

    values: Mapping[str, Any]
    lost: tuple[str, ...]


def endpoint_of(machine: Machine, cluster: FoundCluster) -> str:
    """Return the API endpoint as HOST or HOST:PORT. It comes from admin.conf, unless that uses localhost."""
    endpoint = machine.endpoint.removeprefix("https://").rstrip("/")
    if endpoint.partition(":")[0] in {"127.0.0.1", "localhost", ""}:
        endpoint = str(_parse(cluster.kubeadm).get("controlPlaneEndpoint") or machine.address)
    return endpoint.removesuffix(f":{API_PORT}")


def settings_of(machines: Mapping[str, Machine], cluster: FoundCluster) -> Settings:
    """Derive a cluster's variables. Settings that differ between nodes are lost, because variables are shared."""
    first = next(iter(machines.values()))
    values = _of_cluster(first) | _of_etcd(first)
    values["cluster_extra_sans"] = _extra_names(machines, cluster, values)
    values["cluster_external_etcd"] = external_members(first, cluster)
    lost = [*_beside_flags(machines)]
    for component, role in ROLES.items():
        by_node = {name: _deviations(component, name, machine, values) for name, machine in machines.items()}
        common = set.intersection(*(set(flags.items()) for flags in by_node.values()))
        values[f"{role}_extra_args"] = dict(sorted(common))
        for name, flags in by_node.items():
            lost += [f"{component} only on {name}: {_flag(*item)}" for item in sorted({*flags.items()} - common)]
        lost += [
            f"{component}: the file in --{flag}={path}" for flag, path in sorted(common) if path and FILE.search(flag)
        ]
    values["kube_apiserver_audit_policy"] = first.audit_policy
    values["kubelet_config"] = _beyond("kubelet", first.kubelet, values)
    values["kube_proxy_config"] = _beyond("kube_proxy", cluster.kube_proxy, values)
    if cluster.kube_proxy:
        values["kube_proxy_config"].setdefault("mode", "iptables")  # kube-proxy's default
    lost += _without_place(cluster, values)
    for name, key in _unfit(values):
        value = (values[name] if key else values).pop(key or name)
        lost.append(f"{name}: {key and f'{key}: '}{json.dumps(value)[:LONGEST]}")
    variables = variables_schema()["properties"]
    changed = {name: value for name, value in values.items() if value != variables[name].get("default")}
    return Settings({name: value for name, value in changed.items() if value not in ([], "")}, tuple(lost))


def _without_place(cluster: FoundCluster, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield what cpkit would install differently, regardless of the inventory."""
    if not cluster.kube_proxy:
        yield "kube-proxy: kubeadm did not install it, but cpkit would"
    if cluster.dns not in {"", _dns_address(values)}:
        yield f"cluster DNS: the Service IP is {cluster.dns}, but cpkit would use {_dns_address(values)}"


def _dns_address(values: Mapping[str, Any]) -> str:
    return str(IPv4Network(values["cluster_service_cidr"])[10])


def _unfit(values: Mapping[str, Any]) -> list[tuple[str, str]]:
    """List the values that validation rejects, as the variable and, for one bad entry of a mapping, its key."""
    rejected: list[tuple[str, str]] = []
    try:
        ClusterSpec.model_validate({"cluster_name": "x", "cluster_endpoint": "x", **values})
    except ValidationError as error:
        for item in error.errors(include_url=False):
            name, *inside = (str(part) for part in item["loc"]) if item["loc"] else ("",)
            rejected.append((name, inside[0] if inside and isinstance(values.get(name), dict) else ""))
    return [
        (name, key) for name, key in dict.fromkeys(rejected) if name in values and not (key and (name, "") in rejected)
    ]


def _of_cluster(machine: Machine) -> dict[str, Any]:
    server, manager = machine.process("kube-apiserver"), machine.process("kube-controller-manager")
    services = server.flag("service-cluster-ip-range") if server else ""
    pods = manager.flag("cluster-cidr") if manager else ""
    values: dict[str, Any] = {
        "cluster_layout": machine.layout.name,
        "cluster_kubernetes_version": machine.version,
        "cluster_etcd_version": machine.member.version,
        "cluster_emulated_version": server.flag("emulated-version").removeprefix("kube=") if server else "",
        "cluster_service_cidr": services.partition(",")[0] or "10.96.0.0/12",
        "cluster_pod_cidr": pods.partition(",")[0],
        "cluster_pod_network": "none",  # cpkit does not manage the CNI plugin
        "cluster_dns_domain": _parse(machine.kubelet).get("clusterDomain", ""),
        "kube_apiserver_earlier_issuers": [*server.flags.get(ISSUER, ())[1:]] if server else [],
    }
    if (leaf := certificate_from_pem(machine.certificate)) and (authority := certificate_from_pem(machine.authority)):
        values |= {"pki_key_type": _kind(leaf), "pki_leaf_days": _days(leaf), "pki_ca_days": _days(authority)}
    return {name: value for name, value in values.items() if value}


def _of_etcd(machine: Machine) -> dict[str, Any]:
    process = machine.process("etcd")
    texts = {name: process.flag(*flag) if process else flag[1] for name, flag in ETCD.items()}
    texts["etcd_data_dir"] = machine.data_dir or texts["etcd_data_dir"]  # the flag is a path in the container
    return {name: int(text) if name.endswith(("_bytes", "_ms")) else text for name, text in texts.items()}


def _extra_names(machines: Mapping[str, Machine], cluster: FoundCluster, values: Mapping[str, Any]) -> list[str]:
    """Return the SANs of the API server certificates, apart from those that cpkit adds by default."""
    service = "kubernetes.default.svc"
    usual = {
        "kubernetes",
        "kubernetes.default",
        service,
        f"{service}.{values.get('cluster_dns_domain', 'cluster.local')}",
    }
    usual |= {str(IPv4Network(values["cluster_service_cidr"])[1]), "localhost", "127.0.0.1"}
    usual |= {endpoint_of(machine, cluster).partition(":")[0] for machine in machines.values()}
    usual |= {word for node in cluster.nodes for word in (node.name, *node.addresses)}
    certificates = [certificate_from_pem(machine.certificate) for machine in machines.values()]
    names = dict.fromkeys(name for certificate in certificates if certificate for name in sans_of(certificate))
    return [name for name in names if name not in usual]


def _kind(certificate: x509.Certificate) -> str:
    key = certificate.public_key()
    kind = f"rsa-{key.key_size}" if isinstance(key, rsa.RSAPublicKey) else ""
    kind = "ecdsa-p256" if isinstance(key, ec.EllipticCurvePublicKey) and key.key_size == 256 else kind
    return kind if kind in variables_schema()["properties"]["pki_key_type"]["enum"] else ""


def _days(certificate: x509.Certificate) -> int:
    return (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days


# Flags


@cache
def _variables_of(role: str) -> dict[str, Any]:
    variables: dict[str, Any] = YAML(typ="safe").load(ansible_root() / "roles" / role / "vars" / "main.yml")
    return variables


def _filled(template: Any, variables: Mapping[str, Any]) -> Any:
    """Render a role's value as far as it only refers to variables, or joins one with a port."""

    def render(reference: re.Match[str]) -> str:
        name, port = reference.groups()
        value = str(variables.get(name, reference[0]))
        return json.dumps(host_port(value, port) if port else value)[1:-1]

    return json.loads(REFERENCE.sub(render, json.dumps(template)))


def _deviations(component: str, name: str, machine: Machine, values: Mapping[str, Any]) -> dict[str, str]:
    """Return the flags that differ from cpkit's own. An empty value removes a flag that the process lacks."""
    process, role = machine.process(component), ROLES[component]
    if not process:
        return {}
    pki = machine.pki if machine.host_etcd else machine.layout.pki_directory
    known = {**values, "inventory_hostname": name, "node_address": machine.address}
    known |= {"etcd__pki": f"{pki}/etcd", "kube_apiserver__pki": pki, "kube_controller_manager__pki": pki}
    own: dict[str, str] = _filled(_variables_of(role)[f"{role}__args"], known)
    elsewhere = {flag for flag, _ in ETCD.values()} if component == "etcd" else {"emulated-version"}
    if machine.host_etcd:  # the layout determines the member names and the key paths
        elsewhere |= {flag for flag in own if OF_KUBESPRAY.fullmatch(flag)}
    if machine.audit_policy:  # the inventory has the policy itself
        elsewhere.add("audit-policy-file")
    if component in ("kube-controller-manager", "kube-scheduler"):  # kubeadm keeps their keys in other files
        elsewhere |= {flag for flag, text in own.items() if text.startswith("/")}
    actual = {flag: texts[0] for flag, texts in process.flags.items() if len(texts) == 1 or flag == ISSUER}
    deviations = {flag: text for flag, text in actual.items() if not _same(text, own.get(flag, ""))}
    deviations |= {flag: "" for flag in own if flag not in process.flags}
    return {flag: text for flag, text in deviations.items() if flag not in elsewhere and not ONLY_AT_FIRST.match(flag)}


def _same(one: str, other: str) -> bool:
    """Whether two flag values are equal, ignoring the order of list items."""
    return sorted(one.split(",")) == sorted(other.split(","))


def _flag(name: str, value: str) -> str:
    return f"--{name}={value}" if value else f"no --{name}"


def _beside_flags(machines: Mapping[str, Machine]) -> Iterator[str]:
    """Yield the settings that a mapping of flags cannot represent, and their nodes."""
    nodes_by_text: dict[str, list[str]] = {}
    for name, machine in machines.items():
        for component in (*ROLES, "kubelet"):
            process = machine.process(component)
            for text in _beside(component, process) if process else ():
                nodes_by_text.setdefault(text, []).append(name)
    for text, names in nodes_by_text.items():
        yield text if len(names) == len(machines) else f"{text}, on {join(names)}"


def _beside(component: str, process: Process) -> Iterator[str]:
    for flag, values in process.flags.items():
        if len(values) > 1 and flag != ISSUER:
            yield f"{component}: --{flag} several times: {join(values)}"
        elif component == "kubelet" and flag not in KUBELET:
            yield f"{component}: {_flag(flag, values[0])}"
    if process.proxies:
        yield f"{component}: {join(process.proxies)} in its environment"


# Configuration files


def _parse(text: str) -> dict[str, Any]:
    document = YAML(typ="safe").load(text) if text else {}
    return document if isinstance(document, dict) else {}


def _beyond(role: str, text: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a configuration file that differ from cpkit's defaults."""
    known = {**values, "kubelet__pki": PKI, "cluster__dns_address": _dns_address(values)}
    own = _filled(_variables_of(role)[f"{role}__defaults"], known)
    fields = _filled_in(_parse(text))
    if not any(fields.get("logging", {}).values()):
        fields.pop("logging", None)
    return {name: value for name, value in fields.items() if value != own.get(name)}


def _filled_in(value: Any) -> Any:
    """Remove the empty fields that serialization adds to a configuration."""
    if not isinstance(value, dict):
        return value
    fields = {name: _filled_in(item) for name, item in value.items()}
    return {name: item for name, item in fields.items() if item not in NOTHING}
