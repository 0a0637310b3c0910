"""The variables of a cluster, validated."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Annotated, Any, Literal
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
    model_validator,
)

from cpkit.binaries.images import Image
from cpkit.errors import CpkitError
from cpkit.inventory.trust import AUTHENTICATOR, Issuer, authenticator, authenticators, authority, public_key
from cpkit.versions import AUTO, Version, version_table

MAX_PORT = 65535
# What a new inventory switches on. One that does not name these keeps its cluster as it is.
OF_NEW_CLUSTERS = dict.fromkeys(("cluster_network_policy", "cluster_metrics_server", "cluster_metrics_relay"), True)
# No API server may have these alone or change them: Services and tokens depend on them.
SHARED_API_FLAGS = ("service-cluster-ip-range", "service-account-issuer")
API_PORT = 6443
STORES = "an absolute path, sftp://user@host/path or s3://bucket/prefix?endpoint=https://…&region=…"
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.IGNORECASE)
_NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*")
_NAME_LENGTH = 253
# Service networks: kube-apiserver takes 20 bits of addresses at most; below 16 addresses there is no room for the
# cluster's own Services. Pod networks: every node takes a /24 of them, and 2^16 of these is Kubernetes' bound.
_SERVICE_PREFIXES = range(12, 29)
_POD_PREFIXES = range(8, 25)
EMULATED_BEHIND = 3  # minors that Kubernetes can emulate back


def written(value: object) -> object:
    """A network as text or as itself; a bare number would be taken for an address."""
    if isinstance(value, bool | int | float | bytes):
        raise ValueError(f"{value!r} is not an IPv4 network, for example 10.96.0.0/12")  # noqa: TRY004 - pydantic collects these
    return value


def minor_text(value: object) -> object:
    """A minor as text; bare, YAML takes 1.40 for the number 1.4."""
    if isinstance(value, int | float):
        raise ValueError(f'{value!r} is a number; write the minor in quotes, as "1.36"')  # noqa: TRY004 - pydantic collects these
    if isinstance(value, str) and value and not re.fullmatch(r"[0-9]+\.[0-9]+", value):
        raise ValueError(f"{value!r} is not a minor version, for example 1.36")
    return value


def node_name(text: str) -> str:
    """The name of a machine, which is also its Node's."""
    if not _NODE_NAME.fullmatch(text):
        raise ValueError(f"{text!r} cannot name a node; use a-z, 0-9, - and . as in host names")
    return text


def is_member_url(text: str) -> bool:
    """Whether cpkit can ask an etcd there: by TLS, and not by IPv6."""
    return bool(re.fullmatch(r"https://[A-Za-z0-9.-]+:[0-9]+", text))


def member_url(text: str) -> str:
    """Where an etcd serves its clients."""
    if not is_member_url(text):
        raise ValueError(f"{text!r} is not https://HOST:PORT")
    parse_endpoint(text.removeprefix("https://"))
    return text


def dns_name(text: str) -> str:
    """A name as DNS has them."""
    labels = text.split(".")
    digits = labels[-1].isdigit()  # such a name is meant as an address
    if len(text) > _NAME_LENGTH or digits or not all(_LABEL.fullmatch(label) for label in labels):
        raise ValueError(f"{text!r} is no DNS name")
    return text


def name_or_address(text: str) -> str:
    """What a certificate may be issued for: a DNS name, with or without a wildcard, or an IP address."""
    try:
        return str(ip_address(text))
    except ValueError:
        pass
    try:
        return dns_name(text.removeprefix("*.")) and text
    except ValueError:
        raise ValueError(f"{text!r} is neither a DNS name nor an IP address") from None


def require_prefix(network: IPv4Network, prefixes: range) -> IPv4Network:
    """A network of a size that its use allows."""
    if network.prefixlen not in prefixes:
        raise ValueError(f"{network} must be between a /{prefixes[0]} and a /{prefixes[-1]}")
    return network


def audit_policy(text: str) -> str:
    """An audit policy in YAML, judged by its first lines; empty for none."""
    if text and not re.search(r"^kind:\s*Policy\s*$", text, re.MULTILINE):
        raise ValueError("must be the text of an audit policy, with a line `kind: Policy`")
    return text


def is_address(text: object) -> bool:
    """Whether a text is an IPv4 address."""
    try:
        return isinstance(text, str) and bool(IPv4Address(text))
    except ValueError:
        return False


def may_be_template(text: str) -> bool:
    """Whether Ansible might evaluate a string: Jinja's delimiters start with `{`; `#jinja2:` sets others."""
    return "{" in text or "#" in text


def parse_endpoint(text: str) -> tuple[str, int]:
    """HOST or HOST:PORT as its parts; the host is an IPv4 address or a DNS name."""
    if "/" in text:
        address = text.partition("//")[2].partition("/")[0] or "192.0.2.100:6443"
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: leave out what a URL has, as https://; write {address}")
    if text.startswith("[") or text.count(":") > 1:
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: IPv6 is not supported")
    host, colon, port = text.partition(":")
    if not colon:
        port = str(API_PORT)
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= MAX_PORT):
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: a port is 1 to {MAX_PORT}")
    try:
        return str(IPv4Address(host)), int(port)
    except ValueError:
        pass
    try:
        return dns_name(host), int(port)
    except ValueError:
        raise ValueError(f"{text!r} is no HOST or HOST:PORT: {host!r} is neither an IPv4 address nor a name") from None


def store_location(text: str) -> str:
    """Where backups are kept: an absolute path, or the URL of a store; empty for nowhere."""
    # urlsplit misses a password with a slash, as AWS keys have, and quotes one with brackets in its error.
    if re.match(r"\w+://(?![^/:]*@[^/:]*:/)[^/?[]*:(?!\d+/).+@", text) or (parts := urlsplit(text)).password:
        raise ValueError("must hold no password: SSH keys and the usual settings of AWS are used")
    if parts.scheme in ("", "file"):
        if text and (parts.netloc or not parts.path.startswith(("/", "~"))):
            raise ValueError(f"must be {STORES}")
    elif parts.scheme not in ("sftp", "s3") or not parts.hostname:
        raise ValueError(f"must be {STORES}")
    elif parts.scheme == "sftp" and parts.path in ("", "/"):
        raise ValueError("must name a directory")
    return text


def data_directory(text: str, info: ValidationInfo) -> str:
    """A directory that the hardening of etcd's unit does not hide; a static Pod of kubeadm's sees any."""
    hidden = re.match("/(home|root|run/user|tmp|var/tmp|dev|proc|sys)(?=/|$)", text)
    if hidden and info.data.get("cluster_layout", "cpkit") == "cpkit":
        mount = f"to use that disk, mount {text} at /var/lib/etcd (mount --bind, and in /etc/fstab)"
        raise ValueError(f"must not be in {hidden.group()}, which etcd's service does not see; {mount}")
    return text


def recipient(text: str) -> str:
    """A public key that backups are encrypted to."""
    if not re.fullmatch(r"age1[02-9ac-hj-np-z]{58}|ssh-(ed25519|rsa) [A-Za-z0-9+/=]+( .*)?", text):
        raise ValueError("is no recipient, as age1…; make one with: cpkit backup key FILE")
    return text


def typed_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Fields of a component's configuration, which does not start with the text 'true' in place of a boolean."""
    gates = fields.get("featureGates")
    for name, value in (fields | (gates if isinstance(gates, dict) else {})).items():
        if isinstance(value, str) and value.lower() in {"true", "false"}:
            raise ValueError(f"has the text {value!r} in {name}; write {value.lower()}, without quotes")
    return fields


def login(fields: dict[str, str]) -> dict[str, str]:
    """A name and a password for a registry."""
    if fields.keys() != {"username", "password"} or not all(fields.values()) or ":" in fields["username"]:
        raise ValueError("must have a username without a colon and a password, and nothing else")
    return fields


Recipient = Annotated[str, AfterValidator(recipient)]
Signer = Annotated[str, Field(pattern=r"^ssh-ed25519 [A-Za-z0-9+/]+=*$")]


Name = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9-]{0,51}[a-z0-9])?$")]
NodeName = Annotated[str, AfterValidator(node_name)]
Line = Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f]*$")]  # more would be more settings in a unit
Flags = dict[Annotated[str, Field(pattern=r"^[a-z][a-z0-9-]*$")], Line]
Gates = dict[Annotated[str, Field(pattern=r"^[A-Z][A-Za-z0-9]*$")], bool]
San = Annotated[str, AfterValidator(name_or_address)]
Registry = Annotated[str, Field(pattern=r"^[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?(:[0-9]+)?$")]
Mirrors = dict[Registry, Annotated[str, Field(pattern=r"^https?://[^/?#@\s\"\\]+(/[^?#\s\"\\]*)?$")]]


class ClusterSpec(BaseModel):
    """Cluster variables. The prefix is the role that uses a variable; all roles use `cluster_`, and none `backup_`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    cluster_name: Annotated[Name, Field(description="Cluster name. Also used in the etcd cluster token.")]
    cluster_endpoint: Annotated[
        str,
        AfterValidator(lambda text: parse_endpoint(text) and text),
        Field(
            description="API endpoint for all clients, as HOST or HOST:PORT. With load balancers, HOST is their "
            "virtual IP (VIP)."
        ),
    ]
    cluster_layout: Annotated[
        Literal["cpkit", "kubeadm", "kubespray"],
        Field(
            description="Tool that manages the control plane. `cpkit adopt` sets this for kubeadm and Kubespray "
            "clusters."
        ),
    ] = "cpkit"
    cluster_kubernetes_version: Annotated[
        str, Field(validate_default=True, description="Kubernetes version, for example 1.36.3.")
    ] = ""
    cluster_emulated_version: Annotated[
        str,
        BeforeValidator(minor_text),
        Field(
            description="Minor version that Kubernetes emulates until an upgrade is finalized. Empty disables "
            "emulation.",
            examples=["1.35"],
        ),
    ] = ""
    cluster_etcd_version: Annotated[
        str,
        Field(
            description="etcd version. `auto` selects the version that ships with the Kubernetes patch release. Empty "
            "selects the version that first shipped with the Kubernetes minor version."
        ),
    ] = ""
    cluster_external_etcd: Annotated[
        dict[Annotated[str, AfterValidator(node_name)], Annotated[str, AfterValidator(member_url)]],
        Field(
            description="Members of an adopted cluster's external etcd, mapped to their advertised client URLs. A "
            "member that runs on a node uses that node's name.",
            examples=[{"etcd1": "https://192.0.2.41:2379"}],
        ),
    ] = {}
    cluster_service_cidr: Annotated[
        IPv4Network,
        BeforeValidator(written),
        AfterValidator(lambda network: require_prefix(network, _SERVICE_PREFIXES)),
        Field(description="Service CIDR, from which Services get their cluster IPs."),
    ] = IPv4Network("10.96.0.0/12")
    cluster_pod_cidr: Annotated[
        IPv4Network,
        BeforeValidator(written),
        AfterValidator(lambda network: require_prefix(network, _POD_PREFIXES)),
        Field(description="Pod CIDR, from which Pods get their IP addresses."),
    ] = IPv4Network("10.244.0.0/16")
    cluster_pod_network: Annotated[
        Literal["flannel", "none"],
        Field(description="CNI plugin for Pod networking. Use `none` to install your own."),
    ] = "flannel"
    cluster_pod_mtu: Annotated[
        int,
        Field(
            ge=576,
            le=65535,
            description="MTU of the Pod network. Because of VXLAN overhead, it must be at least 50 bytes below the MTU "
            "of the host network.",
        ),
    ] = 1450
    cluster_network_policy: Annotated[
        bool, Field(description="Whether to enforce NetworkPolicies. Applies only with flannel.")
    ] = False
    cluster_metrics_server: Annotated[
        bool, Field(description="Whether to run metrics-server, for `kubectl top` and autoscaling.")
    ] = False
    cluster_metrics_relay: Annotated[
        bool,
        Field(description="Whether nodes relay the metrics of their components to an authorized Prometheus."),
    ] = False
    cluster_timeout_scale: Annotated[
        int,
        Field(
            ge=1,
            le=100,
            description="Multiplier for how long cpkit waits for services and nodes. Increase it for slow hosts.",
        ),
    ] = 1
    cluster_dns_domain: Annotated[str, AfterValidator(dns_name), Field(description="Cluster DNS domain.")] = (
        "cluster.local"
    )
    cluster_extra_sans: Annotated[
        tuple[San, ...],
        Field(
            description="Additional DNS names and IP addresses (SANs) for the API server certificate.",
            examples=[["k8s.example.org", "203.0.113.7"]],
        ),
    ] = ()
    cluster_feature_gates: Annotated[
        Gates, Field(description="Feature gates for all Kubernetes components.", examples=[{"SomeFeature": True}])
    ] = {}

    artifacts_source: Annotated[
        str,
        Field(
            description="Download source for binaries: `auto`, or the directory, tar file, or URL of a mirror or "
            "bundle.",
            examples=["https://mirror.example.org/kubernetes", "/srv/cpkit-bundle"],
        ),
    ] = "auto"

    pki_key_type: Annotated[
        Literal["ecdsa-p256", "rsa-2048", "rsa-3072", "rsa-4096"],
        Field(description="Key algorithm for all private keys."),
    ] = "ecdsa-p256"
    pki_ca_days: Annotated[
        int, Field(ge=1, le=36500, description="Validity period of the cluster, etcd, and front-proxy CAs, in days.")
    ] = 3650
    pki_leaf_days: Annotated[
        int, Field(ge=1, le=3650, description="Validity period of the certificates that the CAs issue, in days.")
    ] = 365

    etcd_data_dir: Annotated[
        str,
        Field(pattern=r"^(/[\w@+-][\w.@+-]*)+/?$", description="etcd data directory."),
        AfterValidator(data_directory),
    ] = "/var/lib/etcd"
    etcd_quota_backend_bytes: Annotated[
        int,
        Field(
            ge=16 << 20,
            le=16 << 30,
            description="etcd database quota in bytes. etcd rejects writes when the database reaches this size.",
        ),
    ] = 8 << 30
    etcd_auto_compaction_retention: Annotated[
        str,
        Field(
            pattern=r"^([0-9]+|([0-9]+(\.[0-9]+)?(h|m|s))+)$",
            description="How much history etcd's auto-compaction keeps. The API server also compacts every 5 minutes.",
        ),
    ] = "8h"
    etcd_heartbeat_interval_ms: Annotated[
        int, Field(ge=10, le=10000, description="Raft heartbeat interval in milliseconds.")
    ] = 100
    etcd_election_timeout_ms: Annotated[
        int,
        Field(
            ge=50,
            le=50000,
            description="Raft election timeout in milliseconds. Must be at least 5 times the heartbeat interval.",
        ),
    ] = 1000
    etcd_extra_args: Annotated[
        Flags, Field(description="Additional flags for etcd.", examples=[{"snapshot-count": "20000"}])
    ] = {}

    kube_apiserver_extra_args: Annotated[
        Flags,
        Field(description="Additional flags for kube-apiserver.", examples=[{"audit-log-maxage": "90", "v": "3"}]),
    ] = {}
    kube_apiserver_audit_policy: Annotated[
        str,
        AfterValidator(audit_policy),
        Field(description="Audit policy, as YAML text. Replaces cpkit's default policy."),
    ] = ""
    kube_apiserver_authentication: Annotated[
        tuple[Annotated[dict[str, Any], AfterValidator(authenticator)], ...],
        AfterValidator(authenticators),
        Field(
            description="OIDC issuers for user authentication. Each entry has the format of a `jwt` item in a "
            "Kubernetes AuthenticationConfiguration.",
            examples=[[AUTHENTICATOR]],
        ),
    ] = ()
    kube_apiserver_earlier_issuers: Annotated[
        tuple[Annotated[Line, Field(min_length=1)], ...],
        Field(
            description="Additional issuers whose service account tokens are accepted.",
            examples=[["https://kubernetes.default.svc"]],
        ),
    ] = ()
    kube_apiserver_earlier_keys: Annotated[
        tuple[Annotated[str, AfterValidator(public_key)], ...],
        Field(
            description="Additional public keys, in PEM format, for verifying service account tokens.",
            examples=[["{{ lookup('file', inventory_dir ~ '/earlier-sa.pub') }}"]],
        ),
    ] = ()
    kube_controller_manager_extra_args: Annotated[
        Flags,
        Field(description="Additional flags for kube-controller-manager.", examples=[{"node-monitor-period": "2s"}]),
    ] = {}
    kube_scheduler_extra_args: Annotated[
        Flags, Field(description="Additional flags for kube-scheduler.", examples=[{"v": "3"}])
    ] = {}

    containerd_provider: Annotated[
        Literal["cpkit", "system"],
        Field(
            description="Source of containerd, runc, and the CNI plugins: cpkit's binaries or the distribution's "
            "packages."
        ),
    ] = "cpkit"
    containerd_images: Annotated[
        tuple[Annotated[str, AfterValidator(lambda text: str(Image.parse(text)))], ...],
        Field(
            description="Images to preload on every node, so that nodes need no registry for them. They are "
            "distributed like the binaries.",
            examples=[["registry.example.org/app:1.2"]],
        ),
    ] = ()
    containerd_registry_mirrors: Annotated[
        Mirrors,
        Field(
            description="Mirror URL for each registry. If a mirror is unreachable, containerd falls back to the "
            "upstream registry.",
            examples=[{"docker.io": "https://mirror.example.org"}],
        ),
    ] = {}
    containerd_registry_cas: Annotated[
        dict[Registry, Annotated[str, AfterValidator(authority)]],
        Field(
            description="CA certificates for registries and mirrors, in PEM format, keyed by host.",
            examples=[{"registry.example.org": "{{ lookup('file', inventory_dir ~ '/registry-ca.crt') }}"}],
        ),
    ] = {}
    containerd_registry_logins: Annotated[
        dict[Registry, Annotated[dict[str, str], AfterValidator(login)]],
        Field(
            repr=False,
            description="Credentials for registries and mirrors, keyed by host. Encrypt the passwords with Ansible "
            "Vault.",
            examples=[{"registry.example.org": {"username": "nodes", "password": "{{ x_vaulted_password }}"}}],
        ),
    ] = {}
    containerd_http_proxy: Annotated[
        str,
        Field(
            pattern=r"^(https?://[^\s\"'\\@]+)?$",
            description="HTTP proxy for image pulls. If empty, containerd uses the proxy that systemd sets for all "
            "services.",
            examples=["http://proxy.example.org:3128"],
        ),
    ] = ""
    containerd_no_proxy: Annotated[
        tuple[Annotated[str, Field(pattern=r"^[A-Za-z0-9.:/*-]+$")], ...],
        Field(
            description="Registry host names, IP addresses, and CIDRs that bypass the proxy.",
            examples=[["registry.example.org", ".intra.example.org"]],
        ),
    ] = ()

    kubelet_config: Annotated[
        dict[str, Any],
        AfterValidator(typed_fields),
        Field(
            description="Additional kubelet settings, as KubeletConfiguration fields.",
            examples=[{"maxPods": 200, "systemReserved": {"memory": "500Mi"}}],
        ),
    ] = {}
    kube_proxy_config: Annotated[
        dict[str, Any],
        AfterValidator(typed_fields),
        Field(
            description="Additional kube-proxy settings, as KubeProxyConfiguration fields.",
            examples=[{"metricsBindAddress": "0.0.0.0:10249"}],
        ),
    ] = {}

    kubeadm_upgrade_args: Annotated[
        tuple[Annotated[str, Field(pattern=r"^--[a-z-]+(=[^\s{}]+)?$")], ...],
        Field(
            description="Additional options for `kubeadm upgrade`. Applies only to kubeadm clusters.",
            examples=[["--patches=/etc/kubernetes/patches"]],
        ),
    ] = ()

    load_balancer_interface: Annotated[
        str,
        Field(
            pattern=r"^[A-Za-z0-9_.:-]{0,15}$",
            description="Network interface for the VIP. If empty, cpkit uses the interface that has the node's "
            "address.",
        ),
    ] = ""
    load_balancer_vip_prefix: Annotated[int, Field(ge=8, le=32, description="Prefix length of the VIP.")] = 32
    load_balancer_virtual_router_id: Annotated[int, Field(ge=1, le=255, description="VRRP virtual router ID.")] = 51
    load_balancer_algorithm: Annotated[
        Literal["roundrobin", "leastconn", "source"],
        Field(description="Algorithm that HAProxy uses to balance connections across API servers."),
    ] = "roundrobin"
    load_balancer_idle_timeout_seconds: Annotated[
        int,
        Field(ge=60, le=604800, description="Seconds after which HAProxy closes an idle connection."),
    ] = 14400
    load_balancer_max_connections: Annotated[
        int,
        Field(
            ge=0,
            le=1000000,
            description="Maximum number of concurrent HAProxy connections. With 0, HAProxy derives it from its "
            "resource limits.",
        ),
    ] = 0

    backup_store: Annotated[
        str,
        AfterValidator(store_location),
        Field(
            description="Backup location: an absolute path on the machine that runs cpkit, or an SFTP or S3 URL.",
            examples=[
                "/srv/backups",
                "sftp://backup@nas.example.org/srv/backups",
                "s3://backups/prod?endpoint=https://s3.example.org&region=eu-1",
            ],
        ),
    ] = ""
    backup_recipients: Annotated[
        tuple[Recipient, ...],
        Field(
            description="Public keys to encrypt backups to. Any one of the matching private keys can decrypt a backup. "
            "Generate a key pair with `cpkit backup key`.",
            examples=[["age1c5pxfq5evhgrn70sejxxvskwk52wvwtgdw923sfrvazqeallma3qx7y0p5"]],
        ),
    ] = ()
    backup_signers: Annotated[
        tuple[Signer, ...],
        Field(
            description="Public keys whose backup signatures are trusted. cpkit adds the cluster's own signing key "
            "here.",
            examples=[["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINXCut/65H5VtZellcCcmyxgWQlfJuMvEiztLyO87SuS"]],
        ),
    ] = ()
    backup_keep_last: Annotated[
        int, Field(ge=0, le=10000, description="Number of most recent backups to keep when pruning.")
    ] = 0
    backup_keep_daily: Annotated[
        int, Field(ge=0, le=10000, description="Number of daily backups (the newest of each day) to keep when pruning.")
    ] = 0
    backup_keep_weekly: Annotated[
        int,
        Field(ge=0, le=10000, description="Number of weekly backups (the newest of each week) to keep when pruning."),
    ] = 0
    backup_keep_monthly: Annotated[
        int,
        Field(ge=0, le=10000, description="Number of monthly backups (the newest of each month) to keep when pruning."),
    ] = 0

    @field_validator("cluster_kubernetes_version")
    @classmethod
    def _known_kubernetes(cls, value: str, info: ValidationInfo) -> str:
        table = version_table()
        if not value:
            return str(table.unnamed)
        with _collected():
            version = Version.parse(value)
            if info.data.get("cluster_layout", "cpkit") == "cpkit":  # any other has the version that it has
                table.minor(version)
            return str(version)

    @field_validator("cluster_etcd_version")
    @classmethod
    def _parsed_etcd(cls, value: str) -> str:
        with _collected():
            return value if value in {AUTO, ""} else str(Version.parse(value))

    @model_validator(mode="after")
    def _etcd_above_its_floor(self) -> "ClusterSpec":
        if self.cluster_layout != "cpkit":
            return self
        floor = version_table().minor(self.kubernetes).etcd_floor
        if self.etcd < floor:
            raise ValueError(f"cluster_etcd_version {self.etcd} is older than {floor}, the oldest supported one")
        return self

    @model_validator(mode="after")
    def _emulation_within_reach(self) -> "ClusterSpec":
        if self.cluster_emulated_version:
            major, minor = map(int, self.cluster_emulated_version.split("."))
            behind = self.kubernetes.minor - minor
            if major != self.kubernetes.major or not 1 <= behind <= EMULATED_BEHIND:
                raise ValueError(
                    f"Kubernetes {self.kubernetes} cannot emulate {self.cluster_emulated_version}: "
                    f"it must be 1 to {EMULATED_BEHIND} minors older"
                )
        for name in ("kube_apiserver", "kube_controller_manager", "kube_scheduler"):
            if "emulated-version" in getattr(self, f"{name}_extra_args"):
                raise ValueError(
                    f"emulated-version does not belong into {name}_extra_args: set cluster_emulated_version"
                )
        return self

    @model_validator(mode="after")
    def _api_port_known(self) -> "ClusterSpec":
        port = self.kube_apiserver_extra_args.get("secure-port") or str(API_PORT)
        if port != str(API_PORT) and (self.cluster_layout == "cpkit" or not port.isdecimal()):
            raise ValueError(
                f"secure-port in kube_apiserver_extra_args must be {API_PORT}, not {port}; "
                "for another port of the endpoint: cluster_endpoint: HOST:PORT"
            )
        return self

    @model_validator(mode="after")
    def _one_way_to_log_in(self) -> "ClusterSpec":
        flags = [name for name in self.kube_apiserver_extra_args if re.match("oidc-|authentication-config$", name)]
        if flags and self.kube_apiserver_authentication:
            raise ValueError(
                f"kube_apiserver_authentication and {flags[0]} in kube_apiserver_extra_args exclude each other"
            )
        return self

    @model_validator(mode="after")
    def _issuers_once(self) -> "ClusterSpec":
        issuers = [self.issuer, *self.kube_apiserver_earlier_issuers, *(each.url for each in self.login_issuers)]
        if twice := next((each for each in issuers if issuers.count(each) > 1), None):
            raise ValueError(
                f"{twice} is an issuer twice; see kube_apiserver_authentication and kube_apiserver_earlier_issuers"
            )
        return self

    @model_validator(mode="after")
    def _own_etcd(self) -> "ClusterSpec":
        if self.cluster_external_etcd and self.cluster_layout == "cpkit":
            raise ValueError("cluster_external_etcd is for adopted clusters: cpkit runs etcd on the control plane")
        return self

    @model_validator(mode="after")
    def _timings_agree(self) -> "ClusterSpec":
        if self.etcd_election_timeout_ms < 5 * self.etcd_heartbeat_interval_ms:
            raise ValueError("etcd_election_timeout_ms must be at least 5 times etcd_heartbeat_interval_ms")
        return self

    @model_validator(mode="after")
    def _networks_apart(self) -> "ClusterSpec":
        if self.cluster_layout == "cpkit" and self.cluster_service_cidr.overlaps(self.cluster_pod_cidr):
            raise ValueError(
                f"cluster_service_cidr {self.cluster_service_cidr} overlaps cluster_pod_cidr {self.cluster_pod_cidr}"
            )
        return self

    @property
    def kubernetes(self) -> Version:
        """The Kubernetes version to run."""
        return Version.parse(self.cluster_kubernetes_version)

    @property
    def own_runtime(self) -> bool:
        """Whether cpkit installs containerd, runc and the CNI plugins."""
        return self.cluster_layout == "cpkit" and self.containerd_provider == "cpkit"

    @property
    def enforces_policies(self) -> bool:
        """Whether cpkit enforces NetworkPolicies; another Pod network does so itself."""
        return self.cluster_network_policy and (self.cluster_layout, self.cluster_pod_network) == ("cpkit", "flannel")

    @property
    def issuer(self) -> str:
        """Who issues the tokens of service accounts."""
        own = f"https://kubernetes.default.svc.{self.cluster_dns_domain}"
        return self.kube_apiserver_extra_args.get("service-account-issuer", own)

    @property
    def login_issuers(self) -> tuple[Issuer, ...]:
        """Who issues the tokens of people."""
        return tuple(map(Issuer.of, self.kube_apiserver_authentication))

    @property
    def shared_api_flags(self) -> dict[str, str]:
        """The values of SHARED_API_FLAGS, but for those that the user has set as flags."""
        flags = zip(SHARED_API_FLAGS, (str(self.cluster_service_cidr), self.issuer), strict=True)
        return {name: value for name, value in flags if name not in self.kube_apiserver_extra_args}

    @property
    def etcd(self) -> Version:
        """The etcd version to run."""
        return version_table().etcd(self.kubernetes, self.cluster_etcd_version)


class ConnectionSpec(BaseModel):
    """The variables of a host that cpkit reads; Ansible's other ones pass unread."""

    ansible_host: Annotated[str, Field(description="Host name or IP address for SSH.")] = ""
    node_address: Annotated[
        str, Field(description="IPv4 address that other nodes use to reach this host. Defaults to ansible_host.")
    ] = ""
    ansible_port: Annotated[int, Field(ge=1, le=MAX_PORT, description="SSH port.")] = 22
    ansible_user: Annotated[str, Field(description="SSH user. Must be root or have sudo access.")] = ""
    ansible_ssh_private_key_file: Annotated[
        str,
        Field(
            description="SSH private key file. If set, no other key is tried. By default, SSH uses the agent and the "
            "keys in ~/.ssh."
        ),
    ] = ""
    ansible_ssh_common_args: Annotated[
        str, Field(description="Additional ssh options. No option makes cpkit accept an unknown host key.")
    ] = ""
    ansible_become: Annotated[bool, Field(description="Whether to use sudo.")] = True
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
def _collected() -> Iterator[None]:
    """Turn an error about a version into one that pydantic collects."""
    try:
        yield
    except CpkitError as error:
        raise ValueError(f"{error.message}. {error.hint}" if error.hint else error.message) from error


DRAFT = "https://json-schema.org/draft/2020-12/schema"


def variables_schema() -> dict[str, Any]:
    """The schema of group_vars/all.yml."""
    schema = ClusterSpec.model_json_schema()
    for variable in schema["properties"].values():
        if "patternProperties" in variable:
            variable["additionalProperties"] = False
    schema["properties"] |= _connection()
    return {
        "$schema": DRAFT,
        **schema,
        "title": "Variables of a cpkit cluster",
        "patternProperties": {"^(ansible_|x_)": {}},
        "additionalProperties": False,
    }


def hosts_schema() -> dict[str, Any]:
    """The schema of hosts.yml."""
    return {"$schema": DRAFT, "title": "Hosts of a cpkit cluster", **HOSTS_FILE.json_schema(), "required": ["all"]}


def _connection() -> dict[str, Any]:
    schema: dict[str, Any] = ConnectionSpec.model_json_schema()["properties"]
    return {name: variable for name, variable in schema.items() if "description" in variable}


HostVariables = Annotated[dict[str, Any], WithJsonSchema({"type": "object", "properties": _connection()})]


class HostGroup(BaseModel):
    """A group in hosts.yml."""

    model_config = ConfigDict(extra="forbid")

    hosts: dict[str, HostVariables | None] | None = None
    children: "dict[str, HostGroup | None] | None" = None
    vars: dict[str, Any] | None = None


HOSTS_FILE = TypeAdapter(dict[str, HostGroup | None])
