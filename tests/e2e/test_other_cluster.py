"""Machines that serve a cluster of kubeadm's are told from new ones, and left alone."""

import re

import pytest

from cpkit.errors import Exit
from tests.e2e.kubeadm import KUBECTL, kubeadm_cluster
from tests.e2e.lab import LabFactory, run_cpkit

pytestmark = pytest.mark.long(minutes=3)

STOPS_OR_MOVES = re.compile(r"\b(kill|mv|rm|systemctl|reset|delete|del)\b")
STATE = (
    "pidof etcd kube-apiserver kube-controller-manager kube-scheduler kubelet; ls -A /etc /etc/kubernetes /opt /var/lib"
)


def test_a_cluster_of_kubeadm_is_named_and_left_alone(make_lab: LabFactory) -> None:
    lab = make_lab(nodes=1, workers=1, balancers=0)
    kubeadm_cluster(lab)
    before = lab.on("cp1", STATE)
    for words in (("preflight",), ("bootstrap", "--dry-run"), ("bootstrap", "--yes")):
        done = run_cpkit(*words, "-i", lab.name)
        said = " ".join((done.stdout + done.stderr).split())
        assert done.returncode == Exit.REFUSED, said
        assert "part of a running cluster: kubeadm v" in said
        assert not STOPS_OR_MOVES.search(said), said
    assert lab.on("cp1", STATE) == before
    assert lab.on("cp1", f"{KUBECTL} get nodes --output name").split() == ["node/cp1", "node/wk1"]
