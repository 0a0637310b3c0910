"""API servers of earlier releases use kubelets as administrators, until they have a role of their own."""

import runpy
import subprocess
from collections.abc import Iterator
from dataclasses import asdict, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from cpkit.kube import KUBECTL
from cpkit.layout.paths import PKI
from cpkit.paths import ansible_root
from cpkit.pki.authorities import new_authorities
from cpkit.pki.certificates import certificate_from_pem, profile_of
from cpkit.pki.leaves import ADMINS, KUBELET_CLIENT, NodeIdentity, node_files, uses_kubelets_as_administrator
from tests.contract.control_plane import Cluster, cluster

NODE = NodeIdentity("cp1", "127.0.0.1", "127.0.0.1", 6443, "10.96.0.1", "cluster.local", (), "ecdsa-p256", 365)
CERTIFICATE = f"{PKI}/apiserver-kubelet-client.crt"
BINDING = "clusterrolebinding/kubeadm:apiserver-kubelet-client"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


def install(held: dict[str, str], kubectl: tuple[str, ...], **more: Any) -> tuple[dict[str, Any], dict[str, str]]:
    """Install certificates on a node of an earlier release; return the result, and the files written.

    Modules run here, with another path of kubectl and of its kubeconfig.
    """
    written: dict[str, str] = {}

    def call(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*kubectl, *words], capture_output=True, text=True, check=False)

    def execute(module_name: str, module_args: dict[str, Any], **_: Any) -> dict[str, Any]:
        if module_name == "cpkit_files":
            written.update({file["path"]: file["content"] for file in module_args["files"]})
            written[BINDING] = call("get", BINDING, "--output=wide").stdout
            return {"changed": True}
        done = call(*module_args["argv"][len(KUBECTL) :])
        return {"rc": done.returncode, "stderr": done.stderr}

    arguments = {"authorities": held, "held": held, "node": asdict(NODE), **more}
    task = SimpleNamespace(args=arguments, check_mode=False, async_val=0, action="cpkit_certificates", diff=False)
    plugin = runpy.run_path(str(ansible_root() / "playbooks/plugins/action/cpkit_certificates.py"))["ActionModule"]
    action = plugin(task, *(MagicMock() for _ in range(5)))
    action._execute_module = execute
    return action.run(task_vars={}), written


def group_of(files: dict[str, str]) -> str:
    certificate = certificate_from_pem(files[CERTIFICATE])
    assert certificate is not None
    profile = profile_of(certificate)
    assert profile.common_name == KUBELET_CLIENT
    return profile.organization


def test_api_servers_are_administrators_until_they_have_a_role_of_their_own(running: Cluster) -> None:
    authorities = new_authorities(key_type="ecdsa-p256", ca_days=1)
    held = {file.path: file.content for file in node_files(replace(NODE, bound=False), authorities, {})}
    assert uses_kubelets_as_administrator(held)
    kubectl = (str(running.kubectl_path), f"--kubeconfig={running.kubeconfig}")

    # Without the API, as when all certificates have expired, they stay what they are.
    _, written = install(held, (*kubectl, "--server=https://127.0.0.1:1"))
    assert group_of(written) == ADMINS
    result, written = install(held, (*kubectl, "--server=https://127.0.0.1:1"), signed={})
    assert (result["failed"], written) == (True, {})
    assert "refused" in result["msg"]

    for _ in range(2):
        _, written = install(held, kubectl)
        assert group_of(written) == ""
        assert "ClusterRole/system:kubelet-api-admin" in written[BINDING]
        assert KUBELET_CLIENT in written[BINDING]
    assert not uses_kubelets_as_administrator(written)
