"""The definition of every inventory variable.

`make generate` derives role defaults, argument specs, the example inventory, and the reference page from it.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network
from typing import Annotated, Any, Literal, TypeVar, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    field_validator,
    model_validator,
)

from cpkit.errors import CpkitError
from cpkit.inventory.trust import AUTHENTICATOR, Issuer, authenticator, authenticators, authority, public_key
from cpkit.inventory.validators import (
    API_PORT,
    MAX_PORT,
    audit_policy,
    data_directory,
    dns_name,
    image,
    is_managed,
    login,
    member_url,
    minor_text,
    name_or_address,
    network_text,
    node_name,
    parse_endpoint,
    recipient,
    require_prefix,
    store_location,
    typed_fields,
)
from cpkit.layout.catalog import find_layout, find_network
from cpkit.layout.model import Layout
from cpkit.layout.network import Network
from cpkit.versions import AUTO, Version, version_table

# `cpkit init` enables these. They default to false, so that existing clusters do not change.
OF_NEW_CLUSTERS = dict.fromkeys(("cluster_network_policy", "cluster_metrics_server", "cluster_metrics_relay"), True)
# These flags must be the same on all API servers and must never change, because Services and tokens depend on them.
SHARED_API_FLAGS = ("service-cluster-ip-range", "service-account-issuer")
# kube-apiserver accepts a Service CIDR of at most 2^20 addresses, and the cluster's own Services need 16.
# Each node takes a /24 of the Pod CIDR, and Kubernetes allows at most 2^16 of those.
_SERVICE_PREFIXES = range(12, 29)
_POD_PREFIXES = range(8, 25)
EMULATED_BEHIND = 3  # how many minor versions back Kubernetes can emulate


Role = Literal["control_plane", "load_balancer", "worker"]
ROLES: tuple[Role, ...] = get_args(Role)
_KUBERNETES_NODES: tuple[Role, ...] = ("control_plane", "worker")


@dataclass(frozen=True)
class Section:
    """The variables that share a prefix."""

    title: str
    hosts: tuple[Role, ...] = ("control_plane",)  # all hosts in these groups must have the same values


SECTIONS = {
    "cluster": Section("Cluster", ROLES),
    "artifacts": Section("Binaries"),
    "pki": Section("Keys and certificates", _KUBERNETES_NODES),
    "etcd": Section("etcd"),
    "kube_apiserver": Section("kube-apiserver"),
    "kube_controller_manager": Section("kube-controller-manager"),
    "kube_scheduler": Section("kube-scheduler"),
    "containerd": Section("containerd", _KUBERNETES_NODES),
    "kubelet": Section("Kubelets", _KUBERNETES_NODES),
    "kube_proxy": Section("kube-proxy", _KUBERNETES_NODES),
    "kubeadm": Section("kubeadm clusters", _KUBERNETES_NODES),
    "load_balancer": Section("Load balancers", ("load_balancer",)),
    "backup": Section("Backups"),
}


def prefix_of(variable: str) -> str:
    """Return a variable's key in SECTIONS."""
    prefixes = [prefix for prefix in SECTIONS if variable.startswith(f"{prefix}_")]
    if not prefixes:
        raise LookupError(f"{variable} has no section: add its prefix to SECTIONS in {__file__}")
    return max(prefixes, key=len)


def section_of(variable: str) -> Section:
    return SECTIONS[prefix_of(variable)]


@dataclass(frozen=True)
class Hint:
    """Annotation: what to tell a user whose value does not match the variable's pattern."""

    text: str


@dataclass(frozen=True)
class UsedBy:
    """Annotation: the Ansible roles that declare a `cluster_` variable as an argument, separated by spaces."""

    roles: str


Name = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9-]{0,51}[a-z0-9])?$")]
Line = Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f]*$")]  # a newline could add settings to a systemd unit
Flags = Annotated[
    dict[Annotated[str, Field(pattern=r"^[a-z][a-z0-9-]*$")], Line],
    Hint("write flag names without leading dashes, for example audit-log-maxage, and each value on one line"),
]
_REGISTRY_HINT = Hint("key each entry by the registry's host, for example example.org:5000")
Gates = dict[Annotated[str, Field(pattern=r"^[A-Z][A-Za-z0-9]*$")], bool]
San = Annotated[str, AfterValidator(name_or_address)]
Registry = Annotated[str, Field(pattern=r"^[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?(:[0-9]+)?$")]
Mirrors = dict[Registry, Annotated[str, Field(pattern=r"^https?://[^/?#@\s\"\\]+(/[^?#\s\"\\]*)?$")]]


class ClusterSpec(BaseModel):
    """Cluster variables. The prefix is the role that uses a variable; all roles use `cluster_`, and none `backup_`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    cluster_name: Annotated[
        Name, Hint("use 1 to 53 lowercase letters, digits, and hyphens, with no hyphen at either end"), UsedBy("node")
    ] = Field(description="Cluster name. Also used in the etcd cluster token.")
    cluster_endpoint: Annotated[
        str, AfterValidator(lambda text: parse_endpoint(text) and text), UsedBy("load_balancer pki")
    ] = Field(
        description="API endpoint for all clients, as HOST or HOST:PORT. With load balancers, HOST is their "
        "virtual IP (VIP)."
    )
    cluster_layout: Literal["cpkit", "kubeadm", "kubespray"] = Field(
        default="cpkit",
        description="Tool that manages the control plane. `cpkit adopt` sets this for kubeadm and Kubespray clusters.",
    )
    cluster_kubernetes_version: Annotated[str, UsedBy("artifacts")] = Field(
        default="", validate_default=True, description="Kubernetes version, for example 1.36.3."
    )
    cluster_emulated_version: Annotated[
        str, BeforeValidator(minor_text), UsedBy("kube_apiserver kube_controller_manager kube_scheduler")
    ] = Field(
        default="",
        description="Minor version that Kubernetes emulates until an upgrade is finalized. Empty disables emulation.",
        examples=["1.35"],
    )
    cluster_etcd_version: Annotated[str, UsedBy("artifacts")] = Field(
        default="",
        description="etcd version. `auto` selects the version that ships with the Kubernetes patch release. Empty "
        "selects the version that first shipped with the Kubernetes minor version.",
    )
    cluster_external_etcd: dict[
        Annotated[str, AfterValidator(node_name)], Annotated[str, AfterValidator(member_url)]
    ] = Field(
        default={},
        description="Members of an adopted cluster's external etcd, mapped to their advertised client URLs. A "
        "member that runs on a node uses that node's name.",
        examples=[{"etcd1": "https://192.0.2.41:2379"}],
    )
    cluster_service_cidr: Annotated[
        IPv4Network,
        BeforeValidator(network_text),
        AfterValidator(lambda network: require_prefix(network, _SERVICE_PREFIXES)),
        UsedBy("kube_apiserver"),
    ] = Field(
        default=IPv4Network("10.96.0.0/12"), description="Service CIDR, from which Services get their cluster IPs."
    )
    cluster_pod_cidr: Annotated[
        IPv4Network,
        BeforeValidator(network_text),
        AfterValidator(lambda network: require_prefix(network, _POD_PREFIXES)),
        UsedBy("kube_proxy pod_network"),
    ] = Field(default=IPv4Network("10.244.0.0/16"), description="Pod CIDR, from which Pods get their IP addresses.")
    cluster_pod_network: Annotated[Literal["flannel", "none"], UsedBy("containerd pod_network")] = Field(
        default="flannel", description="CNI plugin for Pod networking. Use `none` to install your own."
    )
    cluster_pod_mtu: Annotated[int, UsedBy("pod_network")] = Field(
        default=1450,
        ge=576,
        le=65535,
        description="MTU of the Pod network. Because of VXLAN overhead, it must be at least 50 bytes below the MTU "
        "of the host network.",
    )
    cluster_network_policy: Annotated[bool, UsedBy("network_policy")] = Field(
        default=False, description="Whether to enforce NetworkPolicies. Applies only with flannel."
    )
    cluster_metrics_server: bool = Field(
        default=False, description="Whether to run metrics-server, for `kubectl top` and autoscaling."
    )
    cluster_metrics_relay: Annotated[bool, UsedBy("metrics_relay")] = Field(
        default=False, description="Whether nodes relay the metrics of their components to an authorized Prometheus."
    )
    cluster_timeout_scale: int = Field(
        default=1,
        ge=1,
        le=100,
        description="Multiplier for how long cpkit waits for services and nodes. Increase it for slow hosts.",
    )
    cluster_dns_domain: Annotated[
        str, AfterValidator(dns_name), UsedBy("cluster_addons kube_apiserver kubelet pki")
    ] = Field(default="cluster.local", description="Cluster DNS domain.")
    cluster_extra_sans: Annotated[tuple[San, ...], UsedBy("pki")] = Field(
        default=(),
        description="Additional DNS names and IP addresses (SANs) for the API server certificate.",
        examples=[["k8s.example.org", "203.0.113.7"]],
    )
    cluster_feature_gates: Annotated[
        Gates,
        Hint("write feature gates in CamelCase, for example SomeFeature: true"),
        UsedBy("kube_apiserver kube_controller_manager kube_proxy kube_scheduler kubelet"),
    ] = Field(default={}, description="Feature gates for all Kubernetes components.", examples=[{"SomeFeature": True}])

    artifacts_source: str = Field(
        default="auto",
        description="Download source for binaries: `auto`, or the directory, tar file, or URL of a mirror or bundle.",
        examples=["https://mirror.example.org/kubernetes", "/srv/cpkit-bundle"],
    )

    pki_key_type: Literal["ecdsa-p256", "rsa-2048", "rsa-3072", "rsa-4096"] = Field(
        default="ecdsa-p256", description="Key algorithm for all private keys."
    )
    pki_ca_days: int = Field(
        default=3650, ge=1, le=36500, description="Validity period of the cluster, etcd, and front-proxy CAs, in days."
    )
    pki_leaf_days: int = Field(
        default=365, ge=1, le=3650, description="Validity period of the certificates that the CAs issue, in days."
    )

    etcd_data_dir: Annotated[
        str,
        Field(pattern=r"^(/[\w@+-][\w.@+-]*)+/?$"),
        AfterValidator(data_directory),
        Hint("write an absolute path without spaces"),
    ] = Field(default="/var/lib/etcd", description="etcd data directory.")
    etcd_quota_backend_bytes: int = Field(
        default=8 << 30,
        ge=16 << 20,
        le=16 << 30,
        description="etcd database quota in bytes. etcd rejects writes when the database reaches this size.",
    )
    etcd_auto_compaction_retention: Annotated[
        str, Hint("write a number of hours or a duration, for example 8h or 30m")
    ] = Field(
        default="8h",
        pattern=r"^([0-9]+|([0-9]+(\.[0-9]+)?(h|m|s))+)$",
        description="How much history etcd's auto-compaction keeps. The API server also compacts every 5 minutes.",
    )
    etcd_heartbeat_interval_ms: int = Field(
        default=100, ge=10, le=10000, description="Raft heartbeat interval in milliseconds."
    )
    etcd_election_timeout_ms: int = Field(
        default=1000,
        ge=50,
        le=50000,
        description="Raft election timeout in milliseconds. Must be at least 5 times the heartbeat interval.",
    )
    etcd_extra_args: Flags = Field(
        default={}, description="Additional flags for etcd.", examples=[{"snapshot-count": "20000"}]
    )

    kube_apiserver_extra_args: Flags = Field(
        default={}, description="Additional flags for kube-apiserver.", examples=[{"audit-log-maxage": "90", "v": "3"}]
    )
    kube_apiserver_audit_policy: Annotated[str, AfterValidator(audit_policy)] = Field(
        default="", description="Audit policy, as YAML text. Replaces cpkit's default policy."
    )
    kube_apiserver_authentication: Annotated[
        tuple[Annotated[dict[str, Any], AfterValidator(authenticator)], ...], AfterValidator(authenticators)
    ] = Field(
        default=(),
        description="OIDC issuers for user authentication. Each entry has the format of a `jwt` item in a "
        "Kubernetes AuthenticationConfiguration.",
        examples=[[AUTHENTICATOR]],
    )
    kube_apiserver_earlier_issuers: Annotated[
        tuple[Annotated[Line, Field(min_length=1)], ...],
        Hint("write each issuer as it appears in tokens, for example https://kubernetes.default.svc"),
    ] = Field(
        default=(),
        description="Additional issuers whose service account tokens are accepted.",
        examples=[["https://kubernetes.default.svc"]],
    )
    kube_apiserver_earlier_keys: tuple[Annotated[str, AfterValidator(public_key)], ...] = Field(
        default=(),
        description="Additional public keys, in PEM format, for verifying service account tokens.",
        examples=[["{{ lookup('file', inventory_dir ~ '/earlier-sa.pub') }}"]],
    )
    kube_controller_manager_extra_args: Flags = Field(
        default={},
        description="Additional flags for kube-controller-manager.",
        examples=[{"node-monitor-period": "2s"}],
    )
    kube_scheduler_extra_args: Flags = Field(
        default={}, description="Additional flags for kube-scheduler.", examples=[{"v": "3"}]
    )

    containerd_provider: Literal["cpkit", "system"] = Field(
        default="cpkit",
        description="Source of containerd, runc, and the CNI plugins: cpkit's binaries or the distribution's packages.",
    )
    containerd_images: tuple[Annotated[str, AfterValidator(image)], ...] = Field(
        default=(),
        description="Images to preload on every node, so that nodes need no registry for them. They are "
        "distributed like the binaries.",
        examples=[["registry.example.org/app:1.2"]],
    )
    containerd_registry_mirrors: Annotated[
        Mirrors, Hint("map registries to URLs, for example docker.io: https://mirror.example.org")
    ] = Field(
        default={},
        description="Mirror URL for each registry. If a mirror is unreachable, containerd falls back to the "
        "upstream registry.",
        examples=[{"docker.io": "https://mirror.example.org"}],
    )
    containerd_registry_cas: Annotated[dict[Registry, Annotated[str, AfterValidator(authority)]], _REGISTRY_HINT] = (
        Field(
            default={},
            description="CA certificates for registries and mirrors, in PEM format, keyed by host.",
            examples=[{"registry.example.org": "{{ lookup('file', inventory_dir ~ '/registry-ca.crt') }}"}],
        )
    )
    containerd_registry_logins: Annotated[
        dict[Registry, Annotated[dict[str, str], AfterValidator(login)]], _REGISTRY_HINT
    ] = Field(
        default={},
        repr=False,
        description="Credentials for registries and mirrors, keyed by host. Encrypt the passwords with Ansible Vault.",
        examples=[{"registry.example.org": {"username": "nodes", "password": "{{ x_vaulted_password }}"}}],
    )
    containerd_http_proxy: Annotated[
        str, Hint("write a URL without a password, for example http://proxy.example.org:3128")
    ] = Field(
        default="",
        pattern=r"^(https?://[^\s\"'\\@]+)?$",
        description="HTTP proxy for image pulls. If empty, containerd uses the proxy that systemd sets for all "
        "services.",
        examples=["http://proxy.example.org:3128"],
    )
    containerd_no_proxy: Annotated[
        tuple[Annotated[str, Field(pattern=r"^[A-Za-z0-9.:/*-]+$")], ...],
        Hint("write host names, IP addresses, or CIDRs, for example .example.org or 192.0.2.0/24"),
    ] = Field(
        default=(),
        description="Registry host names, IP addresses, and CIDRs that bypass the proxy.",
        examples=[["registry.example.org", ".intra.example.org"]],
    )

    kubelet_config: Annotated[dict[str, Any], AfterValidator(typed_fields)] = Field(
        default={},
        description="Additional kubelet settings, as KubeletConfiguration fields.",
        examples=[{"maxPods": 200, "systemReserved": {"memory": "500Mi"}}],
    )
    kube_proxy_config: Annotated[dict[str, Any], AfterValidator(typed_fields)] = Field(
        default={},
        description="Additional kube-proxy settings, as KubeProxyConfiguration fields.",
        examples=[{"metricsBindAddress": "0.0.0.0:10249"}],
    )

    kubeadm_upgrade_args: tuple[Annotated[str, Field(pattern=r"^--[a-z-]+(=[^\s{}]+)?$")], ...] = Field(
        default=(),
        description="Additional options for `kubeadm upgrade`. Applies only to kubeadm clusters.",
        examples=[["--patches=/etc/kubernetes/patches"]],
    )

    load_balancer_interface: Annotated[str, Hint("use 1 to 15 letters, digits, or the characters _ . : -")] = Field(
        default="",
        pattern=r"^[A-Za-z0-9_.:-]{0,15}$",
        description="Network interface for the VIP. If empty, cpkit uses the interface that has the node's address.",
    )
    load_balancer_vip_prefix: int = Field(default=32, ge=8, le=32, description="Prefix length of the VIP.")
    load_balancer_virtual_router_id: int = Field(default=51, ge=1, le=255, description="VRRP virtual router ID.")
    load_balancer_algorithm: Literal["roundrobin", "leastconn", "source"] = Field(
        default="roundrobin", description="Algorithm that HAProxy uses to balance connections across API servers."
    )
    load_balancer_idle_timeout_seconds: int = Field(
        default=14400, ge=60, le=604800, description="Seconds after which HAProxy closes an idle connection."
    )
    load_balancer_max_connections: int = Field(
        default=0,
        ge=0,
        le=1000000,
        description="Maximum number of concurrent HAProxy connections. With 0, HAProxy derives it from its "
        "resource limits.",
    )

    backup_store: Annotated[str, AfterValidator(store_location)] = Field(
        default="",
        description="Backup location: an absolute path on the machine that runs cpkit, or an SFTP or S3 URL.",
        examples=[
            "/srv/backups",
            "sftp://backup@nas.example.org/srv/backups",
            "s3://backups/prod?endpoint=https://s3.example.org&region=eu-1",
        ],
    )
    backup_recipients: tuple[Annotated[str, AfterValidator(recipient)], ...] = Field(
        default=(),
        description="Public keys to encrypt backups to. Any one of the matching private keys can decrypt a backup. "
        "Generate a key pair with `cpkit backup key`.",
        examples=[["age1c5pxfq5evhgrn70sejxxvskwk52wvwtgdw923sfrvazqeallma3qx7y0p5"]],
    )
    backup_signers: tuple[Annotated[str, Field(pattern=r"^ssh-ed25519 [A-Za-z0-9+/]+=*$")], ...] = Field(
        default=(),
        description="Public keys whose backup signatures are trusted. cpkit adds the cluster's own signing key here.",
        examples=[["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINXCut/65H5VtZellcCcmyxgWQlfJuMvEiztLyO87SuS"]],
    )
    backup_keep_last: int = Field(
        default=0, ge=0, le=10000, description="Number of most recent backups to keep when pruning."
    )
    backup_keep_daily: int = Field(
        default=0, ge=0, le=10000, description="Number of daily backups (the newest of each day) to keep when pruning."
    )
    backup_keep_weekly: int = Field(
        default=0,
        ge=0,
        le=10000,
        description="Number of weekly backups (the newest of each week) to keep when pruning.",
    )
    backup_keep_monthly: int = Field(
        default=0,
        ge=0,
        le=10000,
        description="Number of monthly backups (the newest of each month) to keep when pruning.",
    )

    @field_validator("cluster_kubernetes_version")
    @classmethod
    def _known_kubernetes(cls, value: str, info: ValidationInfo) -> str:
        table = version_table()
        if not value:
            return str(table.unnamed)
        with _as_validation_error():
            version = Version.parse(value)
            if is_managed(info):  # an adopted cluster may run any version
                table.minor(version)
            return str(version)

    @field_validator("cluster_etcd_version")
    @classmethod
    def _parsed_etcd(cls, value: str) -> str:
        with _as_validation_error():
            return value if value in {AUTO, ""} else str(Version.parse(value))

    @model_validator(mode="after")
    def _etcd_is_supported(self) -> "ClusterSpec":
        if not self.layout.managed:
            return self
        floor = version_table().minor(self.kubernetes).etcd_floor
        if self.etcd < floor:
            raise ValueError(f"cluster_etcd_version {self.etcd} is older than {floor}, the oldest supported version")
        return self

    @model_validator(mode="after")
    def _emulation_is_supported(self) -> "ClusterSpec":
        if self.cluster_emulated_version:
            major, minor = map(int, self.cluster_emulated_version.split("."))
            behind = self.kubernetes.minor - minor
            if major != self.kubernetes.major or not 1 <= behind <= EMULATED_BEHIND:
                raise ValueError(
                    f"Kubernetes {self.kubernetes} cannot emulate {self.cluster_emulated_version}: "
                    f"the emulated version must be 1 to {EMULATED_BEHIND} minor versions older"
                )
        for name in ("kube_apiserver", "kube_controller_manager", "kube_scheduler"):
            if "emulated-version" in getattr(self, f"{name}_extra_args"):
                raise ValueError(
                    f"emulated-version is not allowed in {name}_extra_args; set cluster_emulated_version instead"
                )
        return self

    @model_validator(mode="after")
    def _api_port_known(self) -> "ClusterSpec":
        port = self.kube_apiserver_extra_args.get("secure-port") or str(API_PORT)
        if port != str(API_PORT) and (self.layout.managed or not port.isdecimal()):
            raise ValueError(
                f"secure-port in kube_apiserver_extra_args must be {API_PORT}, not {port}; "
                "to change the endpoint's port, set cluster_endpoint: HOST:PORT"
            )
        return self

    @model_validator(mode="after")
    def _oidc_is_configured_once(self) -> "ClusterSpec":
        flags = [name for name in self.kube_apiserver_extra_args if re.match("oidc-|authentication-config$", name)]
        if flags and self.kube_apiserver_authentication:
            raise ValueError(
                f"kube_apiserver_authentication and {flags[0]} in kube_apiserver_extra_args are mutually exclusive"
            )
        return self

    @model_validator(mode="after")
    def _issuers_are_unique(self) -> "ClusterSpec":
        issuers = [self.issuer, *self.kube_apiserver_earlier_issuers, *(issuer.url for issuer in self.login_issuers)]
        if duplicate := next((url for url in issuers if issuers.count(url) > 1), None):
            raise ValueError(
                f"duplicate issuer {duplicate}; check kube_apiserver_authentication and kube_apiserver_earlier_issuers"
            )
        return self

    @model_validator(mode="after")
    def _own_etcd(self) -> "ClusterSpec":
        if self.cluster_external_etcd and self.layout.managed:
            raise ValueError("cluster_external_etcd is only for adopted clusters; cpkit runs etcd on the control plane")
        return self

    @model_validator(mode="after")
    def _timings_agree(self) -> "ClusterSpec":
        if self.etcd_election_timeout_ms < 5 * self.etcd_heartbeat_interval_ms:
            raise ValueError("etcd_election_timeout_ms must be at least 5 times etcd_heartbeat_interval_ms")
        return self

    @model_validator(mode="after")
    def _networks_do_not_overlap(self) -> "ClusterSpec":
        if self.layout.managed and self.cluster_service_cidr.overlaps(self.cluster_pod_cidr):
            raise ValueError(
                f"cluster_service_cidr {self.cluster_service_cidr} overlaps cluster_pod_cidr {self.cluster_pod_cidr}"
            )
        return self

    @property
    def kubernetes(self) -> Version:
        """The Kubernetes version to run."""
        return Version.parse(self.cluster_kubernetes_version)

    @property
    def layout(self) -> Layout:
        return find_layout(self.cluster_layout, external_etcd=bool(self.cluster_external_etcd))

    @property
    def network(self) -> Network:
        return find_network(self.cluster_layout, self.cluster_pod_network)

    @property
    def own_runtime(self) -> bool:
        """Whether cpkit installs containerd, runc and the CNI plugins."""
        return self.layout.managed and self.containerd_provider == "cpkit"

    @property
    def enforces_policies(self) -> bool:
        """Whether cpkit enforces NetworkPolicies. A user's own CNI plugin does that itself."""
        return self.cluster_network_policy and self.network.policy_controller

    @property
    def issuer(self) -> str:
        """The issuer of service account tokens."""
        own = f"https://kubernetes.default.svc.{self.cluster_dns_domain}"
        return self.kube_apiserver_extra_args.get("service-account-issuer", own)

    @property
    def login_issuers(self) -> tuple[Issuer, ...]:
        """The OIDC issuers that authenticate users."""
        return tuple(map(Issuer.of, self.kube_apiserver_authentication))

    @property
    def shared_api_flags(self) -> dict[str, str]:
        """The values of SHARED_API_FLAGS, except those that the user sets in kube_apiserver_extra_args."""
        flags = zip(SHARED_API_FLAGS, (str(self.cluster_service_cidr), self.issuer), strict=True)
        return {name: value for name, value in flags if name not in self.kube_apiserver_extra_args}

    @property
    def etcd(self) -> Version:
        """The etcd version to run."""
        return version_table().etcd(self.kubernetes, self.cluster_etcd_version)


_Annotation = TypeVar("_Annotation", Hint, UsedBy)


def annotations_of(variable: str, kind: type[_Annotation]) -> list[_Annotation]:
    """Return a variable's annotations of one kind; none if it is not a cluster variable."""
    field = ClusterSpec.model_fields.get(variable)
    return [annotation for annotation in (field.metadata if field else ()) if isinstance(annotation, kind)]


class ConnectionSpec(BaseModel):
    """The host variables that cpkit reads. Other `ansible_` variables are left to Ansible."""

    ansible_host: str = Field(default="", description="Host name or IP address for SSH.")
    node_address: str = Field(
        default="", description="IPv4 address that other nodes use to reach this host. Defaults to ansible_host."
    )
    ansible_port: int = Field(default=22, ge=1, le=MAX_PORT, description="SSH port.")
    ansible_user: str = Field(default="", description="SSH user. Must be root or have sudo access.")
    ansible_ssh_private_key_file: str = Field(
        default="",
        description="SSH private key file. If set, no other key is tried. By default, SSH uses the agent and the "
        "keys in ~/.ssh.",
    )
    ansible_ssh_common_args: str = Field(
        default="", description="Additional ssh options. No option makes cpkit accept an unknown host key."
    )
    ansible_become: bool = Field(default=True, description="Whether to use sudo.")
    ansible_ssh_args: str = ""
    ansible_ssh_extra_args: str = ""
    ansible_pipelining: bool = True
    ansible_ssh_pipelining: bool = True
    ansible_become_password: str = ""
    ansible_become_pass: str = ""
    ansible_become_method: Literal["sudo", "ansible.builtin.sudo"] = "sudo"
    ansible_connection: Literal["ssh", "smart"] = "ssh"


PASSWORDS = ("ansible_become_password", "ansible_become_pass")


@contextmanager
def _as_validation_error() -> Iterator[None]:
    """Turn a CpkitError into a ValueError, which pydantic reports together with other errors."""
    try:
        yield
    except CpkitError as error:
        raise ValueError(f"{error.message}. {error.hint}" if error.hint else error.message) from error
