"""A host's SSH arguments, and the connection settings that cpkit overrides with a warning."""

import re
import shlex
from collections.abc import Iterator

from cpkit.inventory.hosts import Host, Problem

_ARGUMENTS = ("ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args")
_WITH_VALUE = "BbcDEeFIiJLlmOoPpQRSWw"  # ssh flags that take a value
_CONNECTING = "46AaCKkqvXxYBbcFIiJlmop"  # ssh flags that affect the connection, not the session
_OPTION = re.compile(r'(?s)[\s="]*(\w*)[\s="]*(.*)')  # ssh accepts any of these around a keyword

_SESSION = "cpkit sets up its own SSH sessions"
_FORWARDING = "cpkit does not forward ports"
_SHARING = "cpkit manages its own shared connections"
_TERMINAL = "a terminal would turn off pipelining"
_HOST_KEYS = "host keys are always checked against known_hosts"
_FLAG_REASONS = {"t": _TERMINAL, **dict.fromkeys("DLRWwg", _FORWARDING), **dict.fromkeys("MOS", _SHARING)}
# Keywords of `-o` that are dropped: the value that agrees with cpkit, if there is one, and the reason.
_DROPPED = {
    "requesttty": ("no", _TERMINAL),
    "controlmaster": ("auto", _SHARING),
    "controlpath": (None, _SHARING),
    "stricthostkeychecking": ("yes", _HOST_KEYS),
    "nohostauthenticationforlocalhost": ("no", _HOST_KEYS),
    "verifyhostkeydns": ("no", _HOST_KEYS),
    "knownhostscommand": ("none", _HOST_KEYS),
    "tunnel": ("no", _FORWARDING),
    **dict.fromkeys(("localforward", "remoteforward", "dynamicforward"), (None, _FORWARDING)),
    "batchmode": ("yes", _SESSION),
    "remotecommand": ("none", _SESSION),
    "sessiontype": ("default", _SESSION),
    **dict.fromkeys(("stdinnull", "forkafterauthentication"), ("no", _SESSION)),
}

# Variables that are always overridden: the value that is used, its other spellings, and the reason.
FORCED = {
    **dict.fromkeys(
        ("ansible_pipelining", "ansible_ssh_pipelining"),
        (True, ("true", "yes", "on", "1"), "pipelining stays on, so that keys are not copied to temporary files"),
    ),
    "ansible_become_method": ("sudo", ("sudo", "ansible.builtin.sudo"), "cpkit always uses sudo"),
}


def override_settings(host: Host) -> None:
    """Replace the values of the variables in FORCED, with a warning."""
    for name, (used, spellings, reason) in FORCED.items():
        if host.written.get(name) is not None and str(host.values.get(name)).lower() not in spellings:
            host.warn(name, f"{name} is ignored: {reason}")
            host.values[name] = used


def ssh_options(host: Host, problems: list[Problem]) -> tuple[str, tuple[str, ...]]:
    """Return a host's jump hosts and other ssh options. Both cpkit and Ansible add them after cpkit's own."""
    jump, options = "", list[str]()
    for variable in _ARGUMENTS:
        try:
            flags = [*_flags(_words(host.values.get(variable) or ""))]
        except ValueError as error:
            problems.append(Problem(host.where(variable), f"{variable} {error}"))
            continue
        for flag, text in flags:
            keyword, value = _OPTION.findall(text)[0] if flag == "-o" else ("", text)
            value = value.strip().strip('"')
            if flag == "-J" or keyword.lower() == "proxyjump":
                jump = jump or value
            elif reason := _reason_to_drop(flag, keyword.lower(), value.lower()):
                host.warn(variable, f"{flag} {keyword}".strip() + f" in {variable} is ignored: {reason}")
            else:
                options += (flag, text) if text else (flag,)
    return jump, tuple(options)


def _reason_to_drop(flag: str, keyword: str, value: str) -> str:
    """Return why cpkit cannot honor an option; empty if it can."""
    if flag[1] not in _CONNECTING:
        return _FLAG_REASONS.get(flag[1], _SESSION)
    if keyword == "userknownhostsfile" and value in {"/dev/null", "none"}:
        return _HOST_KEYS
    agreeing, reason = _DROPPED.get(keyword, (None, ""))
    return "" if value == agreeing else reason


def _words(arguments: str) -> list[str]:
    try:
        return shlex.split(arguments)
    except ValueError as error:
        raise ValueError(f"cannot be used: {error}") from None


def _flags(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each flag with its value, however they are combined: `-tt`, `-CL 80:a:80`, `-oPort=2`.

    A path with a space needs no quotes. The arguments include no host, so an extra word must belong to the value.
    """
    while words:
        word = words.pop(0)
        if not word.startswith("-"):
            raise ValueError(f"contains {word!r}, which is not an ssh option")
        if word.startswith("--"):
            yield word.partition("=")[0], ""
            continue
        for end, letter in enumerate(word[1:], start=2):
            if letter not in _WITH_VALUE:
                yield f"-{letter}", ""
                continue
            if not word[end:] and not words and letter in _CONNECTING:
                raise ValueError(f"cannot be used: -{letter} needs a value")
            value = word[end:] or (words.pop(0) if words else "")
            while words and not words[0].startswith("-"):
                value += f" {words.pop(0)}"
            yield f"-{letter}", re.sub("(?is)(.*UserKnownHostsFile[ =]+)(.+)", _quote_paths, value)
            break


def _quote_paths(option: re.Match[str]) -> str:
    """Quote the paths of known_hosts files for ssh."""
    paths = _words(option[2]) if '"' in option[2] else re.split(r"\s+(?=[/~])", option[2].strip())
    return option[1] + " ".join(f'"{path}"' if " " in path else path for path in paths)
