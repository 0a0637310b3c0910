"""Run those of Kubernetes' conformance tests that a Pod network, kube-proxy and DNS have to pass."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import bootstrap
from tests.e2e.lab import LabFactory

pytestmark = pytest.mark.long(minutes=11)

FOCUS = r"\[sig-network\] (DNS|HostPort|Networking|Services) .*\[Conformance\]"


def test_the_network_conforms(make_lab: LabFactory, tmp_path: Path) -> None:
    cluster = bootstrap(make_lab(nodes=1, balancers=0, workers=2), tmp_path)
    command = [sys.executable, "-m", "tests.conformance", cluster.lab.name, "--kubeconfig", str(cluster.kubeconfig)]
    done = subprocess.run([*command, "--focus", FOCUS, "--minutes", "15"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-1000:]
