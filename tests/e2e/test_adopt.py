"""A cluster of kubeadm's is found, backed up and restored for a test, and nothing is changed on its machines."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import Endpoint
from cpkit.operations.lab.kubeadm import adopt_options
from cpkit.waiting import wait_for
from tests.e2e.kubeadm import STATE, drilled_backup, kubeadm_cluster, problems
from tests.e2e.lab import Lab, LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=5)

API_PORT = 7443
SCHEDULER = "/etc/kubernetes/manifests/kube-scheduler.yaml"


@pytest.fixture(scope="module")
def lab(make_lab: LabFactory) -> Lab:
    made = make_lab(nodes=3, workers=1, balancers=0)
    kubeadm_cluster(made, port=API_PORT)
    return made


def adopt(lab: Lab, folder: Path, *more: str) -> subprocess.CompletedProcess[str]:
    """Adopt a lab's cluster, of which one node is named."""
    return run_cpkit("adopt", str(folder), *adopt_options(lab.name), "-o", "json", *more)


def test_an_adopted_cluster_has_a_proven_backup_and_is_unchanged(lab: Lab, tmp_path: Path) -> None:
    made, prod = load_inventory(lab.inventory), tmp_path / "prod"
    before = {node.name: lab.on(node.name, STATE) for node in made.nodes}
    done = adopt(lab, prod)
    assert done.returncode == Exit.OK, done.stderr
    found = json.loads(done.stdout)
    assert found["control_plane"] == {node.name: node.address for node in made.control_plane}
    assert found["workers"] == {node.name: node.address for node in made.workers}
    assert found["undone_by_upgrade"] == []

    adopted = load_inventory(prod)
    assert (adopted.spec.cluster_layout, adopted.endpoint) == ("kubeadm", Endpoint(made.endpoint.host, API_PORT))
    assert (adopted.spec.kubernetes, adopted.spec.etcd) == (made.spec.kubernetes, made.spec.etcd)
    assert drilled_backup(prod, tmp_path)["keys"] > 100
    assert problems(prod) == {}
    assert {node.name: lab.on(node.name, STATE) for node in made.nodes} == before


def test_what_the_next_upgrade_would_undo_is_shown_and_nothing_written(lab: Lab, tmp_path: Path) -> None:
    with scheduler_changed_by_hand(lab):
        done = adopt(lab, tmp_path / "prod", "--dry-run")
    assert done.returncode == Exit.OK, done.stderr
    found = json.loads(done.stdout)
    assert found["undone_by_upgrade"] == [{"manifest": SCHEDULER, "nodes": ["cp1"], "lines": ["-    - --v=2"]}]
    assert found["inventory"] is None
    assert not [*tmp_path.iterdir()]


@contextmanager
def scheduler_changed_by_hand(lab: Lab) -> Iterator[None]:
    """Give one scheduler another flag in its manifest, as people do, and take it away again."""

    def flags() -> str:
        return lab.on("cp1", "pgrep --list-full kube-scheduler || true")

    lab.on(
        "cp1",
        f"cp -p {SCHEDULER} /root/kept.yaml; sed -i 's/^\\( *\\)- --leader-elect=true/&\\n\\1- --v=2/' {SCHEDULER}",
    )
    try:
        assert "--v=2" in wait_for(flags, lambda text: "--v=2" in text, timeout=120)
        yield
    finally:
        lab.on("cp1", f"mv /root/kept.yaml {SCHEDULER}")
        wait_for(flags, lambda text: "kube-scheduler" in text and "--v=2" not in text, timeout=120)
