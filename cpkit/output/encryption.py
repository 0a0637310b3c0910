"""Format the status of encryption keys and the result of a key rotation."""

from typing import Any

from cpkit.operations.rotate_encryption_key import EncryptionResult, EncryptionStatus


def key_rotation_summary(cluster: str, done: EncryptionResult) -> str:
    total = sum(sum(names.values()) for names in done.stored.values())
    lines = [
        f"{cluster}: all {total} encrypted objects in etcd use {done.plan.new.name}.",
        f"Rewrote {done.written} objects, {done.rate:.0f}/s; {done.seconds:.0f} s in all.",
        f"Dropped from all nodes: {', '.join(key.name for key in done.plan.old) or 'nothing, it was done'}.",
        *(f"API availability: {each}" for each in done.availability),
    ]
    return "\n".join([*lines, *([f"Backup: {done.backup}"] if done.backup else [])])


def encryption_json(found: EncryptionStatus) -> dict[str, Any]:
    nodes = []
    for each in found.readings.values():
        held = each.configuration
        nodes.append(
            {
                "node": each.node,
                "error": each.error,
                "providers": held.providers if held else [],
                "resources": held.resources if held else [],
                "keys": [{"name": key.name, "fingerprint": key.fingerprint} for key in held.keys] if held else [],
                "file": each.digest if held else "",
                "loaded": each.loaded,
                "in_use": each.in_use,
            }
        )
    return {"nodes": nodes, "stored": found.stored, "not_counted": found.counted}


def encryption_text(found: EncryptionStatus, problems: list[str]) -> str:
    lines = []
    for each in found.readings.values():
        held = each.configuration
        if not held:
            lines.append(f"{each.node}  unknown: {each.error}")
            continue
        keys = ", ".join(f"{key.name} ({key.fingerprint})" for key in held.keys)
        use = "in use" if each.in_use else "not loaded yet" if each.loaded else "unknown whether it is in use"
        lines.append(f"{each.node}  {', '.join(held.providers)}; {', '.join(held.resources)}; keys: {keys}; {use}")
    lines.append("")
    for resource, names in found.stored.items():
        counts = ", ".join(f"{number} under {name}" for name, number in sorted(names.items())) or "none"
        lines.append(f"{resource} in etcd: {counts}")
    return "\n".join([*lines, *(f"! {each}" for each in problems)])
