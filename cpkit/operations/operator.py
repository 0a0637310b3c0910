"""Install the operator in a cluster, and remove it."""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from typing import Any, get_args

from cpkit import ansible
from cpkit.change.components import running_kubernetes
from cpkit.change.frame import open_change
from cpkit.change.plays import Plays
from cpkit.errors import CpkitError, Refused
from cpkit.inventory.cluster import Cluster, Node
from cpkit.inventory.spec import Role
from cpkit.inventory.template import literal, scalar
from cpkit.kube import kubectl
from cpkit.runs.cluster_lock import require_unlocked
from cpkit.runs.run import Confirm, Listener
from cpkit.snapshot.collect import collect
from cpkit.ssh import SSH_PORT, connect, fan_out
from cpkit.ssh_keys import new_ssh_key, public_ssh_key
from cpkit.text import join
from cpkit.waiting import scaled

NAMESPACE, DEPLOYMENT, SECRET = "cpkit", "cpkit-operator", "cpkit-inventory"
IN_NAMESPACE = f"--namespace={NAMESPACE}"
GROUP = "cpkit.dev"
CONTROL_PLANES, SCHEDULES, BACKUPS = "controlplanes", "backupschedules", "backups"
KINDS = tuple(f"{plural}.{GROUP}" for plural in (CONTROL_PLANES, SCHEDULES, BACKUPS))
USER = "cpkit-operator"
START_TIMEOUT = 120.0
KEY_TIMEOUT = 20.0


@dataclass(frozen=True)
class OperatorOptions:
    """The options of `cpkit operator install`."""

    image: str
    objects: bool = True  # if False, create only the SSH user and the Secret; another tool applies the manifests


def manifests(image: str) -> str:
    """Return the YAML for every object that the operator needs, except its Secret."""
    package = files("cpkit.operator")
    texts = (package.joinpath(name).read_text() for name in ("manifests.yaml", "crds.yaml"))
    return "---\n".join(texts).replace("IMAGE", scalar(image))


def install_operator(
    cluster: Cluster, options: OperatorOptions, listener: Listener, *, confirm: Confirm
) -> tuple[str, ...]:
    """Install or update the operator, and return what changed."""
    ansible.program()
    version = str(cluster.spec.kubernetes)
    running = [str(release) for release in sorted({*running_kubernetes(collect(cluster))})]
    if running != [version]:
        raise Refused(
            f"the inventory specifies Kubernetes {version}, but the cluster runs {join(running)}",
            hint=f"Bring the inventory and all nodes to one version first: cpkit upgrade rolling --to {running[-1]}",
        )
    confirm(_format_plan(cluster, options))
    with open_change(cluster, "operator", listener) as plays:
        with plays.step("Create the operator's SSH user on every node"):
            key = _key_in_use(cluster) or new_ssh_key()
            outcome = _change_user(plays, operator_user_key=public_ssh_key(key))
        with plays.step("Apply the operator's objects"):
            changed = _install_objects(cluster, options, key)
        if options.objects:
            with plays.step("Wait for the operator to start"):
                _wait_for_start(cluster, options.image)
    return (*(["the operator's user on the nodes"] if outcome.changed else []), *changed)


def _format_plan(cluster: Cluster, options: OperatorOptions) -> str:
    return "\n".join(
        [
            f"Install the operator in {cluster.name}:",
            f"  on {len(cluster.nodes)} hosts: the user {USER}, with its own SSH key and root access through sudo",
            f"  in the namespace {NAMESPACE}: a Secret with that key and the inventory",
            *([f"  and two replicas of {options.image}"] if options.objects else []),
            *(f"{name} is a path on this machine, so the operator ignores it" for name in _local_paths(cluster)),
        ]
    )


def _change_user(plays: Plays, **variables: str) -> ansible.Outcome:
    play = ansible.play_on(plays.cluster, "operator_user.yml", **variables)
    with plays.unlocked_at_a_failure(play):
        return plays.apply(play)


def _key_in_use(cluster: Cluster) -> str:
    """Return the SSH key of an earlier installation, which the operator may be using, if there is one."""
    args = ("get", "secret", SECRET, IN_NAMESPACE, "--ignore-not-found", "--output=jsonpath={.data.id_ed25519}")
    return base64.b64decode(kubectl(cluster, *args)).decode()


def _install_objects(cluster: Cluster, options: OperatorOptions, key: str) -> tuple[str, ...]:
    """Apply the manifests and the Secret, and return what changed."""
    texts = operator_inventory(cluster, _host_keys(cluster)) | {"id_ed25519": key}
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": SECRET, "namespace": NAMESPACE},
        "data": {name: base64.b64encode(text.encode()).decode() for name, text in texts.items()},
    }
    namespace, _, objects = manifests(options.image).partition("\n---\n")
    wanted = (namespace, json.dumps(secret), *([objects] if options.objects else []))  # the Secret precedes the Pods
    return tuple(name for text in wanted for name in _apply(cluster, text))


def _apply(cluster: Cluster, text: str) -> list[str]:
    """Apply objects and return those that changed. kubectl reports some unchanged objects as configured."""

    def contents(output: str) -> dict[str, dict[str, Any]]:
        document = json.loads(output or '{"items": []}')
        return {
            f"{item['kind']} {item['metadata']['name']}": {
                key: value for key, value in item.items() if key not in {"metadata", "status"}
            }
            for item in document.get("items", [document])
        }

    before = contents(kubectl(cluster, "get", "--filename=-", "--ignore-not-found", "--output=json", stdin=text))
    after = contents(kubectl(cluster, "apply", "--filename=-", "--output=json", stdin=text))
    return [name for name, content in after.items() if content != before.get(name)]


def operator_inventory(cluster: Cluster, host_keys: Mapping[str, str]) -> dict[str, str]:
    """Return the inventory for use inside the cluster, with node addresses and the operator's SSH user and key."""
    spec = cluster.spec
    groups: dict[str, Any] = {role: {"hosts": {}} for role in get_args(Role)}
    for node in cluster.nodes:
        groups[node.role]["hosts"][node.name] = {"ansible_host": node.address, "ansible_port": node.ssh.port}
    values = spec.model_dump(mode="json", exclude_defaults=True) | {"cluster_kubernetes_version": str(spec.kubernetes)}
    for name in _local_paths(cluster):
        del values[name]
    # Templates are already resolved, so anything that looks like one is literal text, such as a password.
    texts = {name: literal(value) for name, value in values.items()}
    ssh = {
        "ansible_user": USER,
        "ansible_ssh_private_key_file": "{{ inventory_dir }}/id_ed25519",
        "ansible_ssh_common_args": "-o UserKnownHostsFile={{ inventory_dir }}/known_hosts",
    }
    texts |= {name: scalar(value) for name, value in ssh.items()}
    return {
        "hosts.yml": json.dumps({"all": {"children": groups}}, indent=2) + "\n",
        "all.yml": "".join(f"{name}: {text}\n" for name, text in texts.items()),
        "known_hosts": "".join(f"{host_keys[node.name]}\n" for node in cluster.nodes),
    }


def _local_paths(cluster: Cluster) -> list[str]:
    """Return the variables that refer to a path on this machine, which the operator cannot reach."""
    locations = {"backup_store": cluster.spec.backup_store, "artifacts_source": cluster.spec.artifacts_source}
    return [name for name, location in locations.items() if location.startswith(("/", "~", "file:"))]


def _host_keys(cluster: Cluster) -> dict[str, str]:
    """Return the known_hosts lines for each host, with keys that this machine has just verified."""

    def read(node: Node) -> str:
        name = node.address if node.ssh.port == SSH_PORT else f"[{node.address}]:{node.ssh.port}"
        with connect(node) as connection:
            return "\n".join(connection.known_as(name))

    results = fan_out(cluster.nodes, read, deadline=KEY_TIMEOUT)
    for result in results.values():
        if isinstance(result, CpkitError):
            raise result
    return {name: key for name, key in results.items() if isinstance(key, str)}


def _wait_for_start(cluster: Cluster, image: str) -> None:
    timeout = scaled(START_TIMEOUT)
    try:
        args = ("rollout", "status", f"deployment/{DEPLOYMENT}", IN_NAMESPACE, f"--timeout={timeout:.0f}s")
        kubectl(cluster, *args, timeout=timeout + 10)
    except CpkitError as error:
        hint = f"Check that the nodes can pull {image}. See: kubectl -n {NAMESPACE} describe pods, and the Pods' logs"
        raise CpkitError(f"the operator did not start: {error.message.splitlines()[-1]}", hint=hint) from error


def uninstall_operator(cluster: Cluster, listener: Listener, *, confirm: Confirm) -> None:
    """Remove the operator and its objects. Stored backups are kept, whatever their deletionPolicy."""
    ansible.program()
    confirm(
        f"Remove the operator from {cluster.name}: its namespace {NAMESPACE}, its custom resources and schedules,\n"
        f"and the user {USER} on {len(cluster.nodes)} hosts. Stored backups are kept."
    )
    with open_change(cluster, "operator", listener) as plays:
        require_unlocked(cluster)
        with plays.step("Stop the operator"):
            stop = ("delete", "deployment", DEPLOYMENT, IN_NAMESPACE, "--ignore-not-found", "--cascade=foreground")
            kubectl(cluster, *stop, timeout=START_TIMEOUT)
        with plays.step("Delete the operator's objects"):
            _delete_objects(cluster)
        with plays.step("Remove the operator's SSH user from every node"):
            _change_user(plays, operator_state="absent")


def _delete_objects(cluster: Cluster) -> None:
    """Delete the custom resources, CRDs and namespace. Finalizers go first, as no operator is left to remove them."""
    for kind in KINDS:
        known = kubectl(cluster, "get", "crd", kind, "--ignore-not-found", "--output=name")
        listed = json.loads(kubectl(cluster, "get", kind, IN_NAMESPACE, "--output=json")) if known else {"items": []}
        for item in listed["items"]:
            item["metadata"].pop("finalizers", None)
        if listed["items"]:
            kubectl(cluster, "replace", "--filename=-", stdin=json.dumps(listed))
    kubectl(cluster, "delete", "crd", *KINDS, "--ignore-not-found", timeout=START_TIMEOUT)
    kubectl(cluster, "delete", "namespace", NAMESPACE, "--ignore-not-found", timeout=START_TIMEOUT)
