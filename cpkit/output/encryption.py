"""Format the status of encryption keys and the result of a key rotation."""

from typing import Any

from cpkit.operations.rotate_encryption_key import EncryptionResult, EncryptionStatus


def key_rotation_summary(cluster: str, result: EncryptionResult) -> str:
    total = sum(sum(names.values()) for names in result.stored.values())
    lines = [
        f"{cluster}: all {total} encrypted objects in etcd use {result.plan.new.name}.",
        f"Rewrote {result.written} objects, {result.rate:.0f}/s; {result.seconds:.0f} s in total.",
        f"Old keys removed from all nodes: {', '.join(key.name for key in result.plan.old) or 'none were left'}.",
        *(f"API availability: {summary}" for summary in result.availability),
    ]
    return "\n".join([*lines, *([f"Backup: {result.backup}"] if result.backup else [])])


def encryption_json(status: EncryptionStatus) -> dict[str, Any]:
    nodes = []
    for reading in status.readings.values():
        config = reading.configuration
        nodes.append(
            {
                "node": reading.node,
                "error": reading.error,
                "providers": config.providers if config else [],
                "resources": config.resources if config else [],
                "keys": [{"name": key.name, "fingerprint": key.fingerprint} for key in config.keys] if config else [],
                "file": reading.digest if config else "",
                "loaded": reading.loaded,
                "in_use": reading.in_use,
            }
        )
    return {"nodes": nodes, "stored": status.stored, "not_counted": status.counted}


def encryption_text(status: EncryptionStatus, problems: list[str]) -> str:
    lines = []
    for reading in status.readings.values():
        config = reading.configuration
        if not config:
            lines.append(f"{reading.node}  unknown: {reading.error}")
            continue
        keys = ", ".join(f"{key.name} ({key.fingerprint})" for key in config.keys)
        use = "in use" if reading.in_use else "not loaded yet" if reading.loaded else "load status unknown"
        lines.append(
            f"{reading.node}  {', '.join(config.providers)}; {', '.join(config.resources)}; keys: {keys}; {use}"
        )
    lines.append("")
    for resource, names in status.stored.items():
        counts = ", ".join(f"{number} use {name}" for name, number in sorted(names.items())) or "none"
        lines.append(f"{resource} in etcd: {counts}")
    return "\n".join([*lines, *(f"! {problem}" for problem in problems)])
