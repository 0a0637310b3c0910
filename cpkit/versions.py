"""The table of supported versions, read from versions.yml."""

from dataclasses import dataclass
from functools import cache
from pathlib import Path

from ruamel.yaml import YAML

from cpkit.errors import UsageError

KUBERNETES_BINARIES = (
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    *("kubelet", "kube-proxy"),
    *("kubectl", "kubeadm"),
)
ETCD_BINARIES = ("etcd", "etcdctl", "etcdutl")
AUTO = "auto"  # the etcd version that ships with Kubernetes


@dataclass(frozen=True, order=True)
class Version:
    """A release version that sorts numerically and prints as `1.36.3`."""

    major: int
    minor: int
    patch: int

    @classmethod
    def parse(cls, text: str) -> "Version":
        """Parse `1.36.3` or `v1.36.3`. Raise UsageError for anything else."""
        parts = text.removeprefix("v").split(".")
        if len(parts) != 3 or not all(part.isdigit() for part in parts):
            raise UsageError(f"{text!r} is not a version", hint="Write it as major.minor.patch, for example 1.36.3.")
        return cls(*map(int, parts))

    @property
    def series(self) -> str:
        """The minor version, for example `1.36`."""
        return f"{self.major}.{self.minor}"

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"


@dataclass(frozen=True)
class Minor:
    """A supported Kubernetes minor version and its components. versions.yml describes the fields."""

    kubernetes: Version
    floor: Version
    etcds: tuple[tuple[Version, Version], ...]
    etcd_floor: Version
    containerd: Version
    containerd_tested: Version
    containerd_floor: Version

    @property
    def etcd(self) -> Version:
        """The etcd version for the newest patch release."""
        return max(self.etcds)[1]


@dataclass(frozen=True)
class VersionTable:
    """The minor versions that cpkit supports, oldest first."""

    minors: dict[str, Minor]
    default: str
    unnamed: Version
    runc: Version
    cni: Version
    flannel: Version
    coredns: Version
    pause: Version
    metrics_server: Version
    agnhost: Version

    def minor(self, version: Version) -> Minor:
        """Return the row for a Kubernetes version. Raise UsageError if the version is not supported."""
        known = ", ".join(self.minors)
        row = self.minors.get(version.series)
        if row is None:
            raise UsageError(f"Kubernetes {version.series} is not supported", hint=f"Supported versions: {known}.")
        if version < row.floor:
            raise UsageError(f"Kubernetes {version} is older than the oldest supported patch {row.floor}")
        return row

    def etcd(self, kubernetes: Version, named: str = AUTO) -> Version:
        """Resolve a value of cluster_etcd_version for a Kubernetes version."""
        if named not in {AUTO, ""}:
            return Version.parse(named)
        etcds = [etcd for first, etcd in self.minor(kubernetes).etcds if first <= kubernetes]
        return max(etcds) if named else min(etcds)

    def meant(self, text: str = "") -> Version:
        """Resolve a version: a minor version to its patch in the table, and "" to the default version.

        Raise UsageError if the version is invalid or not supported.
        """
        series = text.removeprefix("v") or self.default
        if series in self.minors:
            return self.minors[series].kubernetes
        version = Version.parse(f"{series}.0" if series.count(".") == 1 else series)
        self.minor(version)
        return version


@cache
def version_table() -> VersionTable:
    """Load the supported versions that ship with cpkit."""
    raw = YAML(typ="safe").load(Path(__file__).with_name("versions.yml"))
    minors = {}
    for series, row in raw["minors"].items():
        etcds = tuple((Version.parse(first), Version.parse(etcd)) for first, etcd in row.pop("etcds").items())
        minors[series] = Minor(etcds=etcds, **{key: Version.parse(text) for key, text in row.items()})
    components = {name: Version.parse(text) for name, text in raw.items() if name not in {"minors", "default"}}
    return VersionTable(minors=minors, default=raw["default"], **components)
