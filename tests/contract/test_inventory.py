import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from cpkit.errors import Exit, UsageError
from cpkit.inventory.load import InvalidInventory, load_inventory
from cpkit.inventory.spec import ClusterSpec
from tests.unit.cases import cases

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster

HOSTS = """\
all:
  children:
    control_plane:
      hosts:
        cp1: {ansible_host: 192.0.2.11}
        cp2: {ansible_host: 192.0.2.12}
        cp3: {ansible_host: 192.0.2.13}
    load_balancer:
      hosts:
        lb1: {ansible_host: 192.0.2.21}
        lb2: {ansible_host: 192.0.2.22}
"""
VARIABLES = "cluster_name: prod\ncluster_endpoint: 192.0.2.100\n"
ONE = "all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}}\n"
LOGIN = (
    "kube_apiserver_authentication: [{issuer: {url: 'https://a.example', audiences: [k8s]}, "
    "claimMappings: {username: {claim: sub, prefix: o}}}]"
)

Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def write_files(hosts: str = HOSTS, variables: str = VARIABLES, **more: str) -> Path:
        files = {"hosts.yml": hosts, "group_vars/all.yml": variables} | {
            f"{name.replace('__', '/')}.yml": text for name, text in more.items()
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(text)
        return tmp_path

    return write_files


def problems(where: Path) -> list[str]:
    """Return the problems as FILE:LINE: TEXT, with files relative to the inventory."""
    with pytest.raises(InvalidInventory) as caught:
        load_inventory(where)
    assert caught.value.code is Exit.USAGE
    return [str(problem).removeprefix(f"{where}/") for problem in caught.value.problems]


def test_a_valid_inventory_is_loaded(write: Write) -> None:
    cluster = load_inventory(write())
    assert cluster.name == "prod"
    assert [node.name for node in cluster.nodes] == ["cp1", "cp2", "cp3", "lb1", "lb2"]
    assert str(cluster.endpoint) == "192.0.2.100:6443"
    assert cluster.nodes[0].ssh.user == ""  # as in Ansible: ssh's own configuration decides
    assert cluster.inventory.name == "hosts.yml"
    assert cluster.inventory.is_absolute()


def test_connection_variables_are_read_as_ansible_does(write: Write) -> None:
    arguments = "-J ops@jump.example.org:2200 -o UserKnownHostsFile='{{ inventory_dir }}/known_hosts' -oPort=7"
    where = write(
        variables=VARIABLES
        + f'ansible_ssh_common_args: "{arguments}"\nansible_ssh_private_key_file: ~/key\nansible_user: ops\n',
        host_vars__cp2="ansible_port: 2222\nnode_address: 198.51.100.2\nansible_become: no\n",
    )
    first, second = load_inventory(where).control_plane[:2]
    assert first.ssh.proxy_jump == "ops@jump.example.org:2200"
    assert first.ssh.options == ("-o", f"UserKnownHostsFile={where}/known_hosts", "-o", "Port=7")
    assert first.ssh.key_file == Path.home() / "key"
    assert (first.ssh.user, first.ssh.port, first.ssh.become) == ("ops", 22, True)
    assert (second.address, second.ssh.host, second.ssh.port) == ("198.51.100.2", "192.0.2.12", 2222)
    assert second.ssh.become is False


def test_problems_in_all_files_are_reported_together(write: Write) -> None:
    where = write(
        variables="cluster_name: prod\ncluster_endpiont: 192.0.2.100\npki_key_type: dsa\n",
        host_vars__cp3="node_address: 192.0.2.12\n",
        group_vars__control_plane="etcd_data_dir: var\n",
    )
    missing, *others = problems(where)
    assert missing.startswith("group_vars/all.yml: cluster_endpoint is missing: ")
    assert ClusterSpec.model_fields["cluster_endpoint"].description in missing
    assert others == [
        "group_vars/all.yml:2: unknown variable 'cluster_endpiont'; did you mean 'cluster_endpoint'?",
        "group_vars/all.yml:3: pki_key_type: 'dsa' is not one of ecdsa-p256, rsa-2048, rsa-3072, rsa-4096",
        "group_vars/control_plane.yml:1: etcd_data_dir is not valid: write an absolute path without spaces",
        "hosts.yml:7: cp2 and cp3 have the same address 192.0.2.12",
    ]


@cases(
    ("variables", "line", "text"),
    [
        ("cluster_nmae: x", 3, "did you mean 'cluster_name'"),
        ("mine: x", 3, "variables must start with x_"),
        ("kubernetes_version: 1.36.3", 3, "did you mean 'cluster_kubernetes_version'"),
        ("cluster_kubernetes_version: 1.30.1", 3, "Kubernetes 1.30 is not supported. Supported versions: 1.35"),
        ("cluster_kubernetes_version: 1.36", 3, "must be a string; put it in quotes"),
        ("cluster_etcd_version: 3.5.9", 3, "cluster_etcd_version 3.5.9 is older than 3.6.11"),
        ("cluster_service_cidr: 10.244.0.0/20", 3, "cluster_service_cidr 10.244.0.0/20 overlaps cluster_pod_cidr"),
        ("cluster_service_cidr: 10.1.0.0/11", 3, "not an IPv4 network"),
        ("cluster_service_cidr: 10.0.0.0/29", 3, "must be between a /12 and a /28"),
        (
            "kube_apiserver_extra_args: {secure-port: '7443'}",
            3,
            "must be 6443, not 7443; to change the endpoint's port",
        ),
        ("cluster_service_cidr: 192.0.2.0/24", 3, "cluster_service_cidr 192.0.2.0/24 contains cp1 (192.0.2.11), cp2"),
        ("cluster_pod_cidr: 192.0.2.96/27", 3, "must be between a /8 and a /24"),
        ("cluster_pod_cidr: 192.0.0.0/16", 3, "cluster_endpoint (192.0.2.100)"),
        ("cluster_pod_cidr: 10.9.0.0/23", 3, "has room for 2 of the 3 nodes: each node needs a /24"),
        ("cluster_dns_domain: -a", 3, "not a valid DNS name"),
        ("cluster_extra_sans:\n  - ok.example.org\n  - not ok", 5, "cluster_extra_sans.1: 'not ok' is neither"),
        ("kube_scheduler_extra_args:\n  v: '2'\n  --v: '3'", 5, "without leading dashes"),
        ('kube_scheduler_extra_args:\n  v: "2\\n3"', 4, "kube_scheduler_extra_args.v is not valid"),
        ("containerd_registry_mirrors:\n  docker.io: mirror", 4, "docker.io: https://mirror.example.org"),
        (LOGIN.replace("https", "http"), 3, "issuer.url must start with https://"),
        (LOGIN.replace("audiences", "audience"), 3, "issuer.audience is unknown"),
        (LOGIN.replace("[k8s]", "[]"), 3, "issuer.audiences is empty"),
        (LOGIN.replace("[k8s]", "[a, b]"), 3, "needs audienceMatchPolicy: MatchAny"),
        (LOGIN.replace("[k8s]", "[k8s], certificateAuthority: ca.crt"), 3, "must be a CA certificate in PEM format"),
        (LOGIN.replace(", prefix: o", ""), 3, "claimMappings.username needs an expression, or a claim with"),
        (f"{LOGIN}\nkube_apiserver_extra_args: {{oidc-client-id: a}}", 3, "mutually exclusive"),
        (f"{LOGIN}\nkube_apiserver_earlier_issuers: ['https://a.example']", 3, "duplicate issuer https://a.example"),
        ("kube_apiserver_earlier_keys: [sa.pub]", 3, "must be a PEM public key"),
        ("containerd_images: [App]", 3, "is not a valid image name"),
        ("containerd_registry_cas: {example.org: ca.crt}", 3, "must be a CA certificate in PEM format"),
        ("containerd_registry_logins: {example.org: {user: me}}", 3, "must have only a username"),
        ("containerd_http_proxy: proxy:3128", 3, "http://proxy.example.org:3128"),
        ("containerd_no_proxy: ['a,b']", 3, ".example.org or 192.0.2.0/24"),
        ("etcd_extra_args:\n  a: '2'\n  b: true", 5, "etcd_extra_args.b must be a string; put it in quotes"),
        ("cluster_feature_gates: {Some: perhaps}", 3, "cluster_feature_gates.Some must be true or false"),
        ("pki_key_type: rsa-2049", 3, "did you mean 'rsa-2048'"),
        ("etcd_data_dir: var/lib", 3, "absolute path"),
        ("etcd_data_dir: /home/etcd", 3, "etcd_data_dir must not be in /home, which the etcd service cannot"),
        ("etcd_data_dir: /tmp", 3, "must not be in /tmp"),
        ("etcd_heartbeat_interval_ms: 300", 3, "at least 5 times"),
        ("etcd_auto_compaction_retention: soon", 3, "8h or 30m"),
        ("kube_apiserver_audit_policy: none", 3, "kind: Policy"),
        ("cluster_dns_domain: '{{ x_domain }}'", 3, "'x_domain' is undefined"),
        ("cluster_dns_domain: !vault |\n  abc", 3, "encrypted with ansible-vault"),
        ("cluster_dns_domain:", 3, "has no value"),
        ("cluster_name: again", 3, "duplicate mapping key 'cluster_name'"),
        ("a: [b", 4, "YAML parsing failed"),
        ("1: 2", 3, "unknown variable '1'"),
        ("ansible_become_password: !vault |\n  abc", 3, "ANSIBLE_VAULT_PASSWORD_FILE"),
        ("ansible_ssh_pass: x", 3, "keys only"),
        ("ansible_connection: local", 3, "'local' is not one of ssh, smart"),
        ("ansible_port: 70000", 3, "ansible_port must be less than or equal to 65535"),
        ("ansible_port: ssh", 3, "ansible_port must be a whole number"),
        ("cluster_extra_sans: k8s.example.org", 3, "must be a list, for example [k8s.example.org]"),
        ("cluster_extra_sans: {a: b}", 3, "must be a list, for example [k8s.example.org, 203.0.113.7]"),
        ("kubelet_config: {failSwapOn: 'false'}", 3, "the string 'false' in failSwapOn; write false, without quotes"),
        ("kube_proxy_config: {featureGates: {Some: 'True'}}", 3, "the string 'True' in Some; write true"),
        ("kube_scheduler_extra_args: v=3", 3, 'must be a mapping, for example {"v": "3"}'),
        ("cluster_feature_gates: {some: true}", 3, "SomeFeature: true"),
        ('ansible_ssh_common_args: "-o \'x"', 3, "No closing quotation"),
        ("ansible_ssh_private_key_file: '{{ x_key }}'", 3, "'x_key' is undefined"),
    ],
)
def test_an_invalid_variable_is_named_with_its_line(write: Write, variables: str, line: int, text: str) -> None:
    messages = problems(write(variables=f"{VARIABLES}{variables}\n"))
    assert {problem.split(": ")[0] for problem in messages} == {f"group_vars/all.yml:{line}"}
    assert text in messages[0]


@cases(
    ("endpoint", "hosts", "text"),
    [
        ("192.0.2.12", HOSTS, "is cp2 itself; the load balancers need an unused address"),
        ("192.0.2.21:6443", HOSTS, "is lb1 itself"),
        ("api.example.org", HOSTS, "must be an IPv4 address, the load balancers' VIP"),
        ("192.0.2.100:0", HOSTS, "must be between 1 and 65535"),
        ("192.0.2.100:https", HOSTS, "must be between 1 and 65535"),
        ("'2001:db8::1'", HOSTS, "IPv6 is not supported"),
        ("'[2001:db8::1]:6443'", HOSTS, "IPv6 is not supported"),
        ("https://192.0.2.100:6443/", HOSTS, "omit the URL's scheme and path, and write 192.0.2.100:6443"),
        ("192.0.2.100:6443/", HOSTS, "omit the URL's scheme and path"),
        ("192.0.2.300", HOSTS, "neither an IPv4 address nor a DNS name"),
        ("192.0.2.13", HOSTS.split("    load_balancer")[0], "the API would be down whenever that node is"),
        ("cp1", HOSTS.split("    load_balancer")[0], "is cp1 itself"),
        ("192.0.2.11:8443", ONE, "serves the API on port 6443"),
    ],
)
def test_an_invalid_endpoint_is_refused(write: Write, endpoint: str, hosts: str, text: str) -> None:
    (problem,) = problems(write(hosts, f"cluster_name: prod\ncluster_endpoint: {endpoint}\n"))
    assert problem.startswith("group_vars/all.yml:2: ")
    assert text in problem


@pytest.mark.parametrize("endpoint", ["192.0.2.11", "cp1", "api.example.org:443", "203.0.113.1:8443"])
def test_without_load_balancers_a_single_node_may_be_its_own_endpoint(write: Write, endpoint: str) -> None:
    assert load_inventory(write(ONE, f"cluster_name: one\ncluster_endpoint: {endpoint}\n")).load_balancers == ()


@cases(
    ("old", "new", "where", "text"),
    [
        (
            "        cp3: {ansible_host: 192.0.2.13}\n",
            "".join(f"        cp{n}: {{ansible_host: 192.0.2.1{n}}}\n" for n in range(3, 9)),
            12,
            "has 8 hosts; use 1, 3, 5, or 7",
        ),
        ("    control_plane:", "    control_plan:", 3, "unknown group 'control_plan'; did you mean 'control_plane'?"),
        (
            "      hosts:\n        cp1",
            "      host:\n        cp1",
            4,
            "all.children.control_plane.host is unknown; a group can have only hosts",
        ),
        ("192.0.2.13", "192.0.2.11", 7, "cp1 and cp3 have the same address 192.0.2.11"),
        ("192.0.2.13", "cp3.example.org", 7, "set node_address"),
        ("{ansible_host: 192.0.2.13}", "", 7, "cp3 has no IPv4 address; set ansible_host"),
        ("{ansible_host: 192.0.2.13}", "192.0.2.13", 7, "must be a mapping, for example cp3: {ansible_host: ADDRESS}"),
        ("192.0.2.13", "2001:db8::13", 7, "not an IPv4 address"),
        ("cp3: {ansible_host: 192.0.2.13}", "192.0.2.13:", 7, "for example cp1: {ansible_host: 192.0.2.13}"),
        ("192.0.2.13}", "192.0.2.13, ip: 10.0.0.13}", 7, "use node_address for the address at which"),
        ("192.0.2.13}", "192.0.2.12, node_address: 198.51.100.3}", 7, "same ansible_host and ansible_port"),
        ("cp3:", "CP_3:", 7, "not a valid node name"),
        ("cp3:", "cp2:", 7, "duplicate mapping key 'cp2'"),
        ("lb2: {ansible_host: 192.0.2.22}", "cp3: {}", 7, "cp3 is in two groups"),
    ],
)
def test_an_invalid_host_is_named_with_its_line(write: Write, old: str, new: str, where: int, text: str) -> None:
    assert old in HOSTS
    messages = problems(write(HOSTS.replace(old, new, 1)))
    assert any(problem.startswith(f"hosts.yml:{where}: ") and text in problem for problem in messages), messages


def test_an_inventory_needs_a_control_plane_node(write: Write) -> None:
    (problem,) = problems(write("all: {children: {masters: {hosts: {cp1: }}, worker: {hosts: {wk1: }}}}\n"))
    assert problem == "hosts.yml: group 'control_plane' has no hosts (groups: masters, worker); it needs 1, 3, 5, or 7"


def test_a_list_of_hosts_is_refused_with_the_way_to_write_it(write: Write) -> None:
    (problem,) = problems(write("all: {children: {control_plane: {hosts: [cp1]}}}\n"))
    assert problem.endswith("control_plane.hosts must be a mapping, for example cp1: {ansible_host: ADDRESS}")


@pytest.mark.parametrize("hosts", ["", "- cp1\n", "cp1\n", "---\n---\n", "\0"])
def test_a_hosts_file_without_hosts_is_refused(write: Write, hosts: str) -> None:
    (problem,) = problems(write(hosts))
    assert problem.startswith("hosts.yml")


def test_hosts_of_other_groups_are_not_part_of_the_cluster(write: Write) -> None:
    spare = "    spare:\n      vars: {anything: 1}\n      hosts: {sp1: }\n    x_own:\n      hosts: {db1: }\n"
    cluster = load_inventory(write(HOSTS + spare))
    assert len(cluster.nodes) == 5
    assert cluster.left_out == ("sp1",)


def test_templates_see_the_variables_of_other_hosts(write: Write) -> None:
    where = write(
        HOSTS.replace("192.0.2.21}", "192.0.2.21, x_vip: 192.0.2.50}"),
        "cluster_name: prod\ncluster_endpoint: \"{{ hostvars['lb1'].x_vip | default('192.0.2.99') }}\"\n"
        "cluster_extra_sans: \"{{ groups['control_plane'] | map('extract', hostvars, 'ansible_host') | list }}\"\n",
    )
    spec = load_inventory(where).spec
    assert spec.cluster_endpoint == "192.0.2.50"
    assert spec.cluster_extra_sans == ("192.0.2.11", "192.0.2.12", "192.0.2.13")


def test_variables_of_a_group_go_before_those_of_all(write: Write) -> None:
    workers = "    worker:\n      vars: {ansible_user: ubuntu}\n      hosts: {wk1: {ansible_host: 192.0.2.31}}\n"
    cluster = load_inventory(write(HOSTS + workers, f"{VARIABLES}ansible_user: admin\n"))
    assert [node.ssh.user for node in (*cluster.control_plane, *cluster.workers)] == ["admin"] * 3 + ["ubuntu"]


@pytest.mark.parametrize(
    ("written", "for_ssh"),
    [
        ("{{ inventory_dir }}/known_hosts", '"{}/known_hosts"'),
        ("'{{ inventory_dir }}/known_hosts'", '"{}/known_hosts"'),
        ("/a/b\\ /c/d", "/a/b /c/d"),
        ("/dev/null", None),
    ],
)
def test_a_file_of_known_hosts_may_have_a_space(tmp_path: Path, written: str, for_ssh: str | None) -> None:
    folder = write_inventory(tmp_path / "my clusters")
    variables = f"{VARIABLES}ansible_ssh_common_args: -C -o UserKnownHostsFile={written} -J ops@192.0.2.5\n"
    (folder / "group_vars" / "all.yml").write_text(variables)
    ssh = load_inventory(folder).control_plane[0].ssh
    assert ssh.proxy_jump == "ops@192.0.2.5"
    assert ssh.options == ("-C", *(("-o", f"UserKnownHostsFile={for_ssh.format(folder)}") if for_ssh else ()))


def test_a_value_of_the_cluster_must_be_the_same_for_every_node(write: Write) -> None:
    (problem,) = problems(write(group_vars__control_plane="cluster_dns_domain: one.test\n"))
    assert problem == (
        "group_vars/control_plane.yml:1: cluster_dns_domain differs between cp1 and lb1; "
        "set it once for the whole cluster, in group_vars/all.yml"
    )
    (problem,) = problems(write(group_vars__control_plane="", host_vars__cp2="etcd_heartbeat_interval_ms: 90\n"))
    assert problem.startswith("host_vars/cp2.yml:1: etcd_heartbeat_interval_ms differs between cp2 and cp1")


def test_a_variable_of_one_role_may_be_set_for_its_nodes_alone(write: Write) -> None:
    where = write(
        group_vars__control_plane="pki_leaf_days: 90\n", group_vars__load_balancer="load_balancer_interface: ens3\n"
    )
    spec = load_inventory(where).spec
    assert (spec.pki_leaf_days, spec.load_balancer_interface) == (90, "ens3")


def test_files_that_ansible_would_ignore_are_reported(write: Write) -> None:
    where = write(group_vars__control_plan="pki_leaf_days: 90\n", group_vars__all__x="cluster_name: other\n")
    assert problems(where) == [
        "group_vars/all.yml: Ansible ignores this file because the directory all exists; move it into that directory",
        "group_vars/control_plan.yml: matches no group; did you mean 'control_plane'?",
    ]


def test_files_that_cannot_be_read_are_named(write: Write) -> None:
    where = write(group_vars__control_plane="$ANSIBLE_VAULT;1.1;AES256\n6162\n")
    (where / "group_vars" / "load_balancer.yml").write_bytes(b"\xff\xfe")
    (where / "host_vars").mkdir()
    (where / "host_vars" / "cp1.yml").symlink_to("cp1.yml")
    first, second, third = problems(where)
    assert first.startswith("group_vars/control_plane.yml: is encrypted with ansible-vault")
    assert second.startswith("group_vars/load_balancer.yml:1: is not UTF-8")
    assert third.startswith("host_vars/cp1.yml: cannot be read")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path


def write_inventory(folder: Path) -> Path:
    (folder / "group_vars").mkdir(parents=True)
    (folder / "hosts.yml").write_text(HOSTS)
    (folder / "group_vars" / "all.yml").write_text(VARIABLES)
    return folder


def test_an_inventory_is_found_by_name_path_or_lab(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def found(name: str | Path) -> Path:
        return load_inventory(name).inventory.parent

    inventory = write_inventory(home / "here" / "inventories" / "t1")
    assert found("t1") == found("inventories/t1") == found(inventory) == found("inventories/t1/hosts.yml") == inventory
    lab = write_inventory(home / "state" / "cpkit" / "labs" / "t2" / "inventory")
    write_inventory(home / "here" / "inventories" / "t2")
    assert found("t2") == lab  # a running lab comes first
    (home / "here" / "t1").mkdir()  # a directory that is no inventory hides nothing
    assert found("t1") == inventory
    monkeypatch.chdir(inventory)
    assert found(".") == inventory


def test_an_unknown_name_is_refused_with_the_known_ones(home: Path) -> None:
    write_inventory(home / "state" / "cpkit" / "labs" / "t1" / "inventory")
    write_inventory(home / "here" / "inventories" / "prod")
    for name in ("nowhere", "./prod", "", "a\0b", "a" * 5000):
        with pytest.raises(UsageError) as caught:
            load_inventory(name)
        assert caught.value.code is Exit.USAGE
    with pytest.raises(UsageError, match="cannot find the inventory 'nowhere'") as caught:
        load_inventory("nowhere")
    assert (
        caught.value.hint == "Under ./inventories: prod. Labs: t1. To create an inventory, see: cpkit init NAME --help"
    )


@pytest.mark.parametrize(
    ("name", "text", "hint"),
    [
        ("hosts.ini", "[control_plane]\ncp1 ansible_host=192.0.2.11\n", "cpkit reads only YAML. Convert hosts.ini: "),
        ("hosts", "# ours\n[control_plane]\ncp1 ansible_host=192.0.2.11\n", "cpkit reads only YAML. Convert hosts: "),
        (
            "inventory.py",
            """#!/usr/bin/env python3
import json
hosts = {"cp1": {"ansible_host": "192.0.2.11"}}
print(json.dumps({"control_plane": {"hosts": ["cp1"]}, "_meta": {"hostvars": hosts}}))
""",
            "cpkit does not run dynamic inventories. Save its output: ",
        ),
    ],
)
def test_another_inventory_is_refused_with_the_command_that_converts_it(
    home: Path, name: str, text: str, hint: str
) -> None:
    (home / "old one" / "group_vars").mkdir(parents=True)
    (home / "old one" / name).write_text(text)
    (home / "old one" / name).chmod(0o755 if text.startswith("#!") else 0o644)
    variables = home / "old one" / "group_vars" / "all.yml"
    variables.write_text(VARIABLES)
    with pytest.raises(UsageError, match=r"contains no hosts\.yml") as caught:
        load_inventory(home / "old one")
    with pytest.raises(UsageError, match="cannot read") as of_file:
        load_inventory(home / "old one" / name)
    assert caught.value.hint == of_file.value.hint
    assert caught.value.hint.startswith(hint)
    program, *words = shlex.split(caught.value.hint.partition(": ")[2])
    own = {name: value for name, value in os.environ.items() if name != "ANSIBLE_CONFIG"}  # that of the playbooks
    subprocess.run([Path(sys.executable).with_name(program), *words], check=True, capture_output=True, env=own)
    variables.write_text(VARIABLES.replace("192.0.2.100", "192.0.2.200"))
    assert load_inventory(home / "old one").endpoint.host == "192.0.2.200", "variables stay in their file"


def test_a_hosts_file_with_another_name_is_named(home: Path) -> None:
    folder = write_inventory(home / "other")
    (folder / "hosts.yml").rename(folder / "inventory.yml")
    with pytest.raises(UsageError) as caught:
        load_inventory(folder)
    assert caught.value.hint == f"Pass the file itself: -i {folder}/inventory.yml"
    assert load_inventory(folder / "inventory.yml").name == "prod"


def test_the_configuration_of_an_inventory_plugin_is_refused(write: Write) -> None:
    (problem,) = problems(write("plugin: amazon.aws.aws_ec2\nregions: [eu-1]\n"))
    assert "cpkit does not run dynamic inventories; save its output: ansible-inventory -i" in problem


def test_the_become_password_is_not_printed(write: Write) -> None:
    cluster: Cluster = load_inventory(write(variables=f"{VARIABLES}ansible_become_password: hunter2\n"))
    assert cluster.nodes[0].ssh.become_password == "hunter2"
    assert "hunter2" not in repr(cluster)
