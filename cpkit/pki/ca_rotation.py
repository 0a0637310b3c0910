"""The old and new CAs at each stage of a CA rotation."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

from cryptography.hazmat.primitives import hashes, serialization

from cpkit.layout.paths import PKI
from cpkit.pki.authorities import (
    CLUSTER_CA,
    ETCD_CA,
    FRONT_PROXY_CA,
    SERVICE_ACCOUNT_KEY,
    SERVICE_ACCOUNT_PUBLIC,
    Authorities,
    Held,
)
from cpkit.pki.certificates import Authority, cross_sign, new_authority, new_key, public_to_pem

Name = Literal["cluster", "etcd", "front_proxy", "service_account"]
Stage = Literal["trust", "issue", "distrust"]
Generation = Literal["old", "new"]
STAGES: tuple[Stage, ...] = ("trust", "issue", "distrust")
ROTATION = "/var/lib/cpkit/rotation"
# Name -> the file that clients trust, and the signing key.
FILES: Mapping[Name, tuple[str, str]] = {
    "cluster": CLUSTER_CA,
    "etcd": ETCD_CA,
    "front_proxy": FRONT_PROXY_CA,
    "service_account": (SERVICE_ACCOUNT_PUBLIC, SERVICE_ACCOUNT_KEY),
}
CA_NAMES: tuple[Name, ...] = tuple(FILES)
WORDS: Mapping[Name, str] = {
    "cluster": "the cluster CA",
    "etcd": "the etcd CA",
    "front_proxy": "the front-proxy CA",
    "service_account": "the service account key",
}


@dataclass(frozen=True)
class CaSuccession:
    """The CAs before and after a rotation. CAs that are not rotated are the same in both."""

    names: tuple[Name, ...]
    old: Authorities
    new: Authorities

    def at(self, stage: Stage) -> Authorities:
        """Return the signing CAs and the trusted CAs that a node has at the end of a stage."""
        result = self.old if stage == "trust" else self.new
        for name in self.names:
            if name == "service_account":
                keys = {
                    "trust": (*self.old.also_verifies, public_to_pem(self.new.service_account)),
                    "issue": (public_to_pem(self.old.service_account), *self.old.also_verifies),
                    "distrust": (),
                }
                result = replace(result, also_verifies=keys[stage])
            else:
                old, new = _ca(self.old, name), _ca(self.new, name)
                also = {
                    "trust": (*old.also, new.certificate, *new.also),
                    "issue": (old.certificate, *old.also, *new.also),
                    "distrust": (),
                }
                result = _with_ca(result, name, replace(_ca(result, name), also=also[stage]))
        return result

    def files(self, stage: Stage) -> dict[str, str]:
        """Return the files that a stage writes: its CAs, and copies of the old and new ones for resuming."""
        files, old, new = self.at(stage).files(), self.old.files(), self.new.files()
        paths = [path for name in self.names for path in FILES[name]]
        copies = {kept_path(path, age): held[path] for age, held in (("old", old), ("new", new)) for path in paths}
        return copies | {path: files[path] for path in paths}

    @property
    def fingerprints(self) -> dict[Name, str]:
        return {name: fingerprint(self.new, name) for name in self.names}


def kept_path(path: str, generation: str) -> str:
    """Return where a node keeps its copy of an old or new CA file during a rotation."""
    return f"{ROTATION}/{generation}{path.removeprefix(PKI)}"


def begin_ca_rotation(old: Authorities, names: tuple[Name, ...], *, key_type: str, ca_days: int) -> CaSuccession:
    """Create new CAs with the same subjects, cross-signed by the old ones."""
    new = old
    for name in names:
        if name == "service_account":
            new = replace(new, service_account=new_key(key_type), also_verifies=())
        else:
            before = _ca(old, name)
            (common_name,) = (str(attribute.value) for attribute in before.certificate.subject)
            ca = new_authority(common_name, key_type=key_type, days=ca_days)
            new = _with_ca(new, name, replace(ca, also=(cross_sign(ca.certificate, before),)))
    return CaSuccession(names, old, new)


def resume_ca_rotation(held: Held, names: tuple[Name, ...]) -> CaSuccession:
    """Read the old and new CAs from a node's copies; raise KeyError or ValueError if they are incomplete."""
    paths = [path for name in names for path in FILES[name]]
    old, new = (
        Authorities.from_files({**held, **{path: held[kept_path(path, generation)] for path in paths}})
        for generation in ("old", "new")
    )
    return CaSuccession(names, old, new)


def option_names(names: tuple[Name, ...]) -> str:
    """Return the `cpkit rotate-certs` options that select these CAs."""
    cas = [name.replace("_", "-") for name in names if name != "service_account"]
    options = ["--ca all"] if len(cas) == len(FILES) - 1 else [f"--ca {name}" for name in cas]
    return " ".join([*options, *(["--service-account"] if "service_account" in names else [])])


def fingerprint(authorities: Authorities, name: Name) -> str:
    """Return the fingerprint of a CA or of the service account key, in the form that nodes report."""
    if name != "service_account":
        return _ca(authorities, name).certificate.fingerprint(hashes.SHA256()).hex()
    digest, public = hashes.Hash(hashes.SHA256()), authorities.service_account.public_key()
    digest.update(public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo))
    return digest.finalize().hex()[:16]


def _ca(authorities: Authorities, name: Name) -> Authority:
    ca: Authority = getattr(authorities, name)
    return ca


def _with_ca(authorities: Authorities, name: Name, ca: Authority) -> Authorities:
    return replace(authorities, **{name: ca})  # type: ignore[arg-type]
