"""Compare a file that kubeadm manages with what kubeadm would write, setting by setting."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cpkit.snapshot.manifests import parse_document

Settings = Mapping[str, tuple[str, ...]]  # a flag, or the path to a field -> its values
MOST_SETTINGS = 10_000  # in one file; YAML aliases can make a small file huge
LONGEST_VALUE = 200  # characters that are shown

# `SETTING: VALUE` of what kubeadm writes by itself on some nodes or in some versions. None of it is a manual edit,
# whichever side has it.
_PROBE = r"(liveness|readiness|startup)Probe"
_VARIES = re.compile(
    "|".join(
        [
            r"--initial-cluster(-state|-token)?: .*",  # differ on joined nodes, and etcd ignores them once it has data
            r"--(experimental-initial-corrupt-check: true|feature-gates: InitialCorruptCheck=true)",  # 1.34
            r"--(experimental-)?watch-progress-notify-interval: 5s",  # 1.34
            rf"{_PROBE}\.httpGet\.port: probe-port",  # 1.34; named ports are resolved first
            r"ports\[probe-port\]\..*",
            r"(spec\.volumes|volumeMounts)\[flexvolume-dir\].*",  # until 1.35
            # Mounted if they exist on the host when kubeadm runs.
            r"(spec\.volumes|volumeMounts)\[(etc-pki(-ca-trust|-tls-certs)?|(etc|usr(-local)?-share)-ca-certificates)\].*",
        ]
    )
)
# Values in the kubelet's configuration that mean the same as no value. Each version writes out different ones.
# An empty resolvConf does not: it keeps the node's DNS settings from Pods.
_UNSET = re.compile(r"(?!resolvConf:).*: (0s)?|logging\..*: 0|readOnlyPort: 0")
_SECONDS = {"h": 3600, "m": 60, "s": 1, "ms": 0.001}
_DURATION = r"(\d+(?:\.\d+)?)(ms|h|m|s)"


@dataclass(frozen=True)
class Edit:
    """A setting that kubeadm would change."""

    setting: str
    actual: tuple[str, ...]
    rendered: tuple[str, ...]

    @property
    def lines(self) -> list[str]:
        """The edit as lines of a diff."""
        sides = (("-", self.actual), ("+", self.rendered))
        return [f"{sign}    {self._show(value)}" for sign, values in sides for value in values]

    def _show(self, value: str) -> str:
        if "env[" in self.setting or "password" in self.setting.lower() or "URLHeader" in self.setting:
            value = "(hidden)"
        text = f"- {self.setting}={value}" if self.setting.startswith("-") else f"{self.setting}: {value}"
        return " ".join(text.splitlines())[:LONGEST_VALUE]


def find_edits(actual: Settings, rendered: Settings) -> list[Edit]:
    """The settings that differ, in the order of the files."""
    edits = (Edit(name, actual.get(name, ()), rendered.get(name, ())) for name in {**actual, **rendered})
    return [edit for edit in edits if edit.actual != edit.rendered]


def pod_settings(manifest: str) -> Settings:
    """A static Pod's settings. Those of its first container have no prefix, and its image has no tag."""
    pod = parse_document(manifest)
    pairs: list[tuple[str, str]] = []
    with suppress(AttributeError, LookupError, TypeError, ValueError):  # a malformed one is compared as it is
        spec = pod["spec"]
        main, *others = sorted(
            spec["containers"], key=lambda container: container["name"] != pod["metadata"].get("name")
        )
        ports = {port.get("name"): port["containerPort"] for port in main.get("ports") or ()}
        fields = {**main, "command": None, "args": None, "image": re.sub(r"(:[^/]*|@.*)$", "", main["image"])}
        pairs = [
            *_flags([str(word) for word in (*(main.get("command") or ()), *(main.get("args") or ()))]),
            *(
                (name, str(ports.get(value, value)) if name.endswith(".port") else value)
                for name, value in _flat(fields)
            ),
        ]
        pod = {**pod, "spec": {**spec, "containers": others}}
    return _group([*pairs, *_flat(pod)], _VARIES)


def kubelet_settings(config: str) -> Settings:
    """The settings in a kubelet's configuration."""
    pairs = _flat(parse_document(config))
    return _group([(name, _duration(value) if _is_duration(name) else value) for name, value in pairs], _UNSET)


def _is_duration(name: str) -> bool:
    return bool(re.search("(Period|Frequency|Timeout|TTL|Age|Interval)$", name))  # elsewhere 500m is a CPU quantity


def _duration(text: str) -> str:
    """A duration in seconds, because kubeadm rewrites 5m as 5m0s."""
    if not re.fullmatch(f"({_DURATION})+", text):
        return text
    return f"{sum(float(number) * _SECONDS[unit] for number, unit in re.findall(_DURATION, text)):.12g}s"


def _flags(words: list[str]) -> Iterator[tuple[str, str]]:
    for word, before, after in zip(words, ["", *words], [*words[1:], "-"], strict=False):
        name, equals, value = word.partition("=")
        if word.startswith("-"):
            yield name, value if equals else "true" if after.startswith("-") else after
        elif not before.startswith("-") or "=" in before:
            yield "command", word


def _flat(document: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Every scalar by its path. List items that have a name go by it, so their order does not matter."""
    pairs: list[tuple[str, str]] = []
    pending: list[tuple[str, Any]] = [("", document)]
    for _ in range(MOST_SETTINGS):
        if not pending:
            break
        path, value = pending.pop()
        if isinstance(value, dict):
            named = path.endswith("]") and len(value) > 1
            pending += [(f"{path}.{key}", value[key]) for key in reversed(value) if not (named and key == "name")]
        elif isinstance(value, list):
            for index, item in reversed([*enumerate(value)]):
                pending.append((f"{path}[{item.get('name', index)}]" if isinstance(item, dict) else path, item))
        elif value is not None:
            pairs.append((path[1:], value if isinstance(value, str) else json.dumps(value, default=str)))
    return pairs


def _group(pairs: list[tuple[str, str]], ignored: re.Pattern[str]) -> Settings:
    settings: dict[str, tuple[str, ...]] = {}
    for name, value in pairs:
        if not ignored.fullmatch(f"{name}: {value}"):
            settings[name] = (*settings.get(name, ()), value)
    return settings
