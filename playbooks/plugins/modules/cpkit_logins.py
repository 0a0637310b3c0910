"""Ansible module: test registry credentials, and install them on a node."""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_logins
short_description: Write registry credentials as a kubelet credential provider response
description:
  - New credentials are tested first, even in check mode. The task fails if a registry rejects them or has an untrusted
    certificate. An unreachable registry causes only a warning.
  - The task must set C(no_log).
options:
  path:
    description: The file to write. It is removed if there are no credentials.
    type: str
    required: true
  logins:
    description: The C(username) and C(password) for each host.
    type: dict
    required: true
  mirrors:
    description: The mirror URL for each registry. The mirror's credentials are used for that registry's images.
    type: dict
    default: {}
  cas:
    description: The CA certificates for each host.
    type: dict
    default: {}
author: cpkit
"""

RETURN = r"""
paths:
  description: The file, if it differed.
  type: list
  returned: always
"""

import json
import re
import ssl
import urllib.error
import urllib.request
from base64 import b64encode
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import Plan

TIMEOUT = 10.0  # seconds
REFUSED = (401, 403)


def probe(url: str, context: ssl.SSLContext, login: dict[str, str] | None = None) -> tuple[int, str]:
    """Send a GET request, and return the status and the WWW-Authenticate header."""
    request = urllib.request.Request(url)  # noqa: S310 - always HTTP or HTTPS
    if login:
        secret = b64encode(f"{login['username']}:{login['password']}".encode()).decode()
        request.add_unredirected_header("Authorization", f"Basic {secret}")
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT, context=context) as response:  # noqa: S310
            return response.status, ""
    except urllib.error.HTTPError as error:
        return error.code, error.headers.get("WWW-Authenticate", "")


def is_refused(server: str, ca: str, login: dict[str, str]) -> bool:
    """Log in the way containerd does: at the registry, or at the token service that it refers clients to."""
    context = ssl.create_default_context()
    if ca:
        context.load_verify_locations(cadata=ca)
    url = f"{server}/v2/"
    status, header = probe(url, context)
    challenge = dict(re.findall(r'(\w+)="([^"]*)"', header))
    if header.lower().startswith("bearer") and challenge.get("realm", "").startswith(("https://", f"{server}/")):
        url = f"{challenge['realm']}?{urlencode({'service': challenge.get('service', '')})}"
    return status in REFUSED and probe(url, context, login)[0] in REFUSED


def try_login(module: AnsibleModule, host: str) -> None:
    wanted = module.params
    plain = any(urlsplit(url)[:2] == ("http", host) for url in wanted["mirrors"].values())
    server = f"{'http' if plain else 'https'}://{'registry-1.docker.io' if host == 'docker.io' else host}"
    login = wanted["logins"][host]
    try:
        if is_refused(server, wanted["cas"].get(host, ""), login):
            module.fail_json(
                msg=f"{host} rejected the credentials of {login['username']}. Correct containerd_registry_logins."
            )
    except (OSError, HTTPException) as error:
        reason = getattr(error, "reason", error)
        if isinstance(reason, ssl.SSLCertVerificationError):
            why = f"the certificate of {host} is not trusted: {reason.verify_message}"
            module.fail_json(msg=f"{why}. Add its CA to containerd_registry_cas.")
        module.warn(f"the credentials for {host} were not tested, because the registry is unreachable: {reason}")


def installed_logins(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text())["auth"])
    except (OSError, ValueError, KeyError, TypeError):
        return {}


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "str", "required": True},
            "logins": {"type": "dict", "required": True},
            "mirrors": {"type": "dict", "default": {}},
            "cas": {"type": "dict", "default": {}},
        },
        supports_check_mode=True,
    )
    path, logins = module.params["path"], module.params["logins"]
    before = installed_logins(Path(path))
    for host in (host for host, login in logins.items() if before.get(host) != login):
        try_login(module, host)
    # The kubelet looks up credentials by the image's registry, and containerd sends them to the mirror.
    hosts = {registry: urlsplit(url).netloc for registry, url in module.params["mirrors"].items()}
    response = {
        "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Global",
        "auth": logins | {registry: logins[host] for registry, host in hosts.items() if host in logins},
    }
    entry = {"content": json.dumps(response, sort_keys=True), "mode": "0600"} if logins else {"absent": True}
    plan = Plan([{"path": path, **entry}], [])
    if not module.check_mode:
        plan.apply()
    module.exit_json(changed=bool(plan.paths), paths=plan.paths)


if __name__ == "__main__":
    main()
