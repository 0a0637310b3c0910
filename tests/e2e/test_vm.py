"""One node on a real kernel: cgroup v2, AppArmor, modules and a reboot. Each test continues from the last."""

import json
import secrets
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.fetch import cached, fetch
from cpkit.binaries.images import image_of
from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.operations.lab.web import import_images
from cpkit.versions import version_table
from tests.e2e.cluster import wait_until
from tests.e2e.lab import TIMEOUT, run_cpkit
from tests.e2e.vm import Guest, guest

pytestmark = pytest.mark.long(minutes=40)

PATIENCE = 900  # seconds for anything in the guest
POLL = 20  # every check takes processor time from what it waits for
# With the default leases, the controllers lose leadership and restart whenever the emulated CPU is busy.
LONG_LEASES = {
    "leader-elect-lease-duration": "60s",
    "leader-elect-renew-deadline": "50s",
    "leader-elect-retry-period": "10s",
}
POD = """
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: NAME}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: agnhost, image: "IMAGE", imagePullPolicy: Never, args: [netexec, --http-port=8080]}]
"""
POLICY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: allowed}}}]}]
"""


@dataclass(frozen=True)
class Node:
    guest: Guest
    inventory: Path
    kubeconfig: Path

    def ssh(self, line):
        """Run a command as root; the output is empty while the guest is down."""
        options = ("-o", f"UserKnownHostsFile={self.guest.known_hosts}", "-o", "ConnectTimeout=10")
        command = ["ssh", "-F", "none", "-i", self.guest.key, *options, f"admin@{self.guest.address}", f"sudo {line}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False).stdout.strip()

    def boot_id(self):
        return self.ssh("cat /proc/sys/kernel/random/boot_id")

    def kubectl(self, *words, stdin="", check=True):
        spec = load_inventory(self.inventory).spec
        command = [cached(spec.kubernetes, spec.etcd)["kubectl"].path, f"--kubeconfig={self.kubeconfig}", *words]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert not (check and done.returncode), done.stderr
        return done

    def connects(self, pod):
        """Whether a Pod reaches the Service by its name: True, False if the connection is blocked, otherwise None."""
        done = self.kubectl("exec", pod, "--", "/agnhost", "connect", "web:8080", "--timeout=10s", check=False)
        return True if done.returncode == 0 else False if done.stderr.startswith(("TIMEOUT", "REFUSED")) else None

    def wait_until_healthy(self):
        failing = []

        def is_healthy():
            done = run_cpkit("health", "-i", str(self.inventory), "-o", "json")
            failing[:] = [one for one in json.loads(done.stdout)["findings"] if one["level"] in {"fail", "unknown"}]
            return done.returncode == Exit.OK

        wait_until(is_healthy, PATIENCE, lambda: str(failing), POLL)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vm")
    with guest(folder) as booted:
        node = Node(booted, folder / f"e{secrets.token_hex(3)}", folder / "kubeconfig")
        wait_until(node.boot_id, PATIENCE, booted.console.read_text, poll=2)
        hosts = ("--control-plane", f"vm1={booted.address}", "--endpoint", booted.address)
        done = run_cpkit("init", str(node.inventory), *hosts, "--user", "admin", "--key", str(booted.key))
        assert done.returncode == Exit.OK, done.stderr
        with (node.inventory / "group_vars/all.yml").open("a") as variables:
            variables.write("cluster_timeout_scale: 10\n")
            for component in ("kube_controller_manager", "kube_scheduler"):
                variables.write(f"{component}_extra_args: {json.dumps(LONG_LEASES)}\n")
            variables.write(f"ansible_ssh_common_args: -o UserKnownHostsFile={booted.known_hosts}\n")
        words = ("bootstrap", "-i", str(node.inventory), "--yes", "--kubeconfig", str(node.kubeconfig))
        done = run_cpkit(*words, timeout=TIMEOUT)
        assert done.returncode == Exit.OK, done.stdout + done.stderr
        yield node


def test_the_first_bootstrap_succeeds_on_a_slow_host_with_cgroup_v2(node):
    assert node.ssh("stat --file-system --format=%T /sys/fs/cgroup") == "cgroup2fs"
    config = json.loads(node.kubectl("get", "--raw=/api/v1/nodes/vm1/proxy/configz").stdout)
    assert config["kubeletconfig"]["cgroupDriver"] == "systemd"


def test_a_policy_admits_only_the_allowed_pod_to_a_service(node):
    target = Target(AGNHOST, version_table().agnhost, host_arch())
    import_images(load_inventory(node.inventory).control_plane, fetch(target).binaries[0].path)
    for name in ("web", "allowed", "denied"):
        node.kubectl("create", "--filename=-", stdin=POD.replace("NAME", name).replace("IMAGE", str(image_of(target))))
    node.kubectl("expose", "pod", "web", "--port=8080")
    wait_until(lambda: node.connects("denied"), PATIENCE, poll=POLL)
    node.kubectl("create", "--filename=-", stdin=POLICY)
    wait_until(lambda: node.connects("denied") is False, PATIENCE, poll=POLL)
    wait_until(lambda: node.connects("allowed"), PATIENCE, poll=POLL)


def test_after_a_reboot_the_node_is_healthy_and_still_enforces_the_policy(node):
    before = node.boot_id()
    node.ssh("systemctl reboot")
    wait_until(lambda: node.boot_id() not in {"", before}, PATIENCE, node.guest.console.read_text, poll=2)

    def only_allowed_connects():
        denied = node.connects("denied")
        assert not denied, "the policy was not enforced after the reboot"
        return denied is False and node.connects("allowed")

    wait_until(only_allowed_connects, PATIENCE, poll=POLL)
    node.wait_until_healthy()
    assert node.ssh("systemctl is-system-running") == "running", node.ssh("systemctl --failed")
