"""Restores and upgrades of a kubeadm cluster whose files were edited by hand."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.operations.lab.kubeadm import adopt_options
from cpkit.versions import version_table
from cpkit.waiting import wait_for
from tests.e2e.kubeadm import KUBECTL, kubeadm_cluster, problems, succeed
from tests.e2e.lab import TIMEOUT, Lab, run_cpkit

pytestmark = pytest.mark.long(minutes=9)

MANIFESTS, KUBELET = "/etc/kubernetes/manifests", "/var/lib/kubelet/config.yaml"
ETCD, MOVED = f"{MANIFESTS}/etcd.yaml", "/srv/etcd data/live"
NEXT = [*version_table().minors][-1]
FILES = "find /etc/kubernetes /var/lib/kubelet/*.* -printf '%p %T@\\n'; pidof kubelet; ls -d /tmp/*kubeadm* || true"


@pytest.fixture(scope="module")
def lab(make_lab):
    lab = make_lab(nodes=1, workers=1, balancers=0)
    kubeadm_cluster(lab)
    return lab


@pytest.fixture(scope="module")
def inventory(lab, tmp_path_factory):
    """The inventory, adopted before any edit: its etcd_data_dir is /var/lib/etcd."""
    directory = tmp_path_factory.mktemp("edits")
    succeed("adopt", str(directory / lab.name), *adopt_options(lab.name))
    recipient = re.findall(r"age1\w+", succeed("backup", "key", str(directory / "backup.key")))[0]
    with (directory / lab.name / "group_vars/all.yml").open("a") as file:
        file.write(f"\nbackup_store: {directory / 'store'}\nbackup_recipients: [{recipient}]\n")
    return str(directory / lab.name)


def wait_until_healthy(inventory: str) -> None:
    assert wait_for(lambda: problems(inventory), lambda problems: not problems, timeout=300) == {}


def refusals(inventory: str, rule: str) -> str:
    """The upgrade plan's refusals under one rule, a line for each."""
    plan = json.loads(run_cpkit("upgrade", "plan", "-i", inventory, "--to", NEXT, "-o", "json").stdout)
    return "\n".join(refusal["text"] for refusal in plan["refusals"] if refusal["rule"] == rule)


def upgrade(inventory: str, *options: str) -> int:
    """The exit code of a dry run."""
    return run_cpkit("upgrade", "rolling", "-i", inventory, "--to", NEXT, "--dry-run", *options).returncode


def restore(lab: Lab, inventory: str, *options: str):
    key = str(Path(inventory).with_name("backup.key"))
    options = options or ("--identity", key, "--no-backup", "--again")
    done = run_cpkit("restore", "etcd", "-i", inventory, "--confirm", lab.name, *options, timeout=TIMEOUT)
    print(done.stdout, done.stderr)  # noqa: T201 - shown on failure
    return done


def set_value(lab: Lab, value: str) -> None:
    manifest = f"{KUBECTL} create configmap edits --from-literal=value={value} --dry-run=client --output=yaml"
    lab.on("cp1", f"{manifest} | {KUBECTL} apply --filename=-")


def value(lab: Lab) -> str:
    return lab.on("cp1", f"{KUBECTL} get configmap edits --output=jsonpath={{.data.value}}")


def edit_etcd(lab: Lab, script: str) -> None:
    """Run sed on etcd's manifest, and wait until the kubelet has restarted etcd."""
    before = lab.on("cp1", "pidof etcd")
    lab.on("cp1", f"sed '{script}' {ETCD} >{MANIFESTS}/.new && mv {MANIFESTS}/.new {ETCD}")
    pid = wait_for(lambda: lab.on("cp1", "pidof etcd || true"), lambda pid: pid not in ("", before), timeout=300)
    assert pid not in ("", before)


@contextmanager
def appended(lab: Lab, node: str, path: str, line: str) -> Iterator[None]:
    lab.on(node, f"echo '{line}' >>{path}")
    try:
        yield
    finally:
        lab.on(node, f"sed -i '$d' {path}")


def test_an_unedited_cluster_is_not_refused_and_planning_leaves_nothing_behind(lab, inventory):
    wait_until_healthy(inventory)
    before = {node: lab.on(node, FILES) for node in ("cp1", "wk1")}
    assert upgrade(inventory) == Exit.OK
    assert {node: lab.on(node, FILES) for node in before} == before


def test_edits_to_each_kubelets_configuration_refuse_an_upgrade(lab, inventory):
    with appended(lab, "cp1", KUBELET, "maxPods: 250"), appended(lab, "wk1", KUBELET, "podPidsLimit: 4096"):
        refused = refusals(inventory, "undone")
        assert re.search("cp1.*maxPods: 250", refused)
        assert re.search("wk1.*podPidsLimit: 4096", refused)
        assert (upgrade(inventory), upgrade(inventory, "--discard-changes")) == (Exit.REFUSED, Exit.OK)


def test_a_copy_of_a_manifest_refuses_a_restore_and_an_upgrade_before_anything_stops(lab, inventory):
    succeed("backup", "etcd", "-i", inventory)
    copy, running = f"{ETCD}.backup", lab.on("cp1", "pidof etcd kube-apiserver")
    lab.on("cp1", f"systemctl stop kubelet && cp {ETCD} {copy}")  # it would restart etcd from the copy
    try:
        assert copy in refusals(inventory, "manifests")
        findings = json.loads(run_cpkit("health", "-i", inventory, "-o", "json").stdout)["findings"]
        assert [(finding["check"], finding["level"]) for finding in findings if copy in finding["text"]] == [
            ("node.manifests", "warn")
        ]
        refused = restore(lab, inventory)
        assert (refused.returncode, copy in refused.stderr) == (Exit.REFUSED, True)
        assert lab.on("cp1", "pidof etcd kube-apiserver") == running
    finally:
        lab.on("cp1", f"rm {copy} && systemctl start kubelet")


def test_a_flag_in_etcds_manifest_refuses_an_upgrade(lab, inventory):
    edit_etcd(lab, r"s/^\( *\)- --snapshot-count=.*/&\n\1- --quota-backend-bytes=8589934592/")
    wait_until_healthy(inventory)
    assert "--quota-backend-bytes=8589934592" in refusals(inventory, "undone")
    assert (upgrade(inventory), upgrade(inventory, "--discard-changes")) == (Exit.REFUSED, Exit.OK)


@pytest.fixture(scope="module")
def moved(lab, inventory):
    """Leave the node as a manual restore does: a new hostPath, and stale data where --data-dir points."""
    lab.on("cp1", f'mkdir -p "{Path(MOVED).parent}"')
    lab.on("cp1", f'mv /var/lib/etcd "{MOVED}" && cp -a "{MOVED}" /var/lib/etcd')  # the container follows the rename
    edit_etcd(lab, rf"s#^\( *path:\) /var/lib/etcd$#\1 {MOVED}/#")
    wait_until_healthy(inventory)


@pytest.mark.usefixtures("moved")
def test_a_moved_data_directory_refuses_an_upgrade_without_an_override(inventory):
    assert MOVED in refusals(inventory, "etcd.data_dir")
    assert upgrade(inventory, "--discard-changes") == Exit.REFUSED


@pytest.mark.usefixtures("moved")
def test_a_restore_replaces_the_directory_that_etcd_uses(lab, inventory):
    stale = "cd /var/lib && find etcd* -type f -exec sha256sum {} +"
    before = lab.on("cp1", stale)
    set_value(lab, "before")
    succeed("backup", "etcd", "-i", inventory)
    set_value(lab, "after")
    assert restore(lab, inventory).returncode == Exit.OK
    assert value(lab) == "before"
    assert lab.on("cp1", stale) == before


@pytest.mark.usefixtures("moved")
def test_a_restore_that_etcd_did_not_pick_up_fails_and_can_be_aborted(lab, inventory):
    """While etcd is stopped, its manifest is pointed at a copy of the old data, which has the backup's key counts."""
    set_value(lab, "before")
    succeed("backup", "etcd", "-i", inventory)
    set_value(lab, "after")
    held = "/etc/kubernetes/held-by-cpkit/etcd.yaml"
    lab.on("cp1", f'sync; cp -a "{MOVED}" /srv/copy')
    watch = f'until [ -e {held} ]; do sleep 0.05; done; sed -i "s#{MOVED}/#/srv/copy#" {held}'
    lab.on("cp1", f"systemd-run --quiet sh -c '{watch}'")
    failed = restore(lab, inventory)
    assert (failed.returncode, "--abort" in failed.stderr) == (Exit.FAILED, True)
    assert lab.on("cp1", "pidof kube-apiserver || true") == ""
    edit_etcd(lab, f"s#/srv/copy#{MOVED}/#")
    assert restore(lab, inventory, "--abort").returncode == Exit.OK
    assert value(lab) == "after"
