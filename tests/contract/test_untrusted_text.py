"""Text from a cluster, a node or a backup is never evaluated as a template or taken for an option."""

import json
import os
import subprocess
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from cpkit import ansible
from cpkit.errors import Refused, UsageError
from cpkit.inventory.cluster import SshTarget
from cpkit.inventory.edit import with_address, with_nodes, write_hosts, write_signer, write_versions
from cpkit.inventory.load import load_inventory
from cpkit.inventory.template import InitRequest, create_inventory, draft_inventory
from cpkit.operations.adopt import adopt as adoption
from cpkit.operations.operator import operator_inventory
from cpkit.snapshot.adoption import FoundNode
from cpkit.snapshot.agent.pki import etcd_files
from cpkit.ssh import route
from tests.unit import test_adoption
from tests.unit.test_adoption import CLUSTER, CP1

pytestmark = pytest.mark.usefixtures("empty_home", "working_directory")

MARKER = "evaluated"  # the file that a template creates in the working directory
SIGNER = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINXCut/65H5VtZellcCcmyxgWQlfJuMvEiztLyO87SuS"
CP1_ONLY = (("cp1", "192.0.2.11"),)


@pytest.fixture
def templates(tmp_path):
    """Strings that create a marker file when Ansible evaluates them; the test fails if it appears."""
    call = f"lookup('pipe', 'touch {tmp_path / MARKER}')"
    yield {
        "expression": f"{{{{ {call} }}}}",
        "statement": f"{{% set x = {call} %}}",
        "header": f"#jinja2:variable_start_string:'[[',variable_end_string:']]'\n[[ {call} ]]",
        "line statement": f"#jinja2:line_statement_prefix:'@'\n@ set x = {call}\n",
        "comment": "a{#b#}c",
    }
    assert not (tmp_path / MARKER).exists()


@pytest.fixture
def adopt(monkeypatch):
    """Adopt a recorded cluster, with changes to what its first node reports."""

    def run(machine=CP1, *, dry_run=False, **cluster):
        reported = replace(machine, cluster=replace(CLUSTER, **cluster))
        monkeypatch.setattr(adoption, "read_control_plane_node", lambda *_, **__: reported)
        monkeypatch.setattr(adoption, "read_control_plane", lambda nodes: pytest.fail("connected") if nodes else {})
        return adoption.adopt(adoption.AdoptRequest("prod", (("cp1", "10.203.2.11"),), dry_run=dry_run))

    return run


def written_by_ansible(folder, inventory, expression, **variables):
    """The value of an expression for cp1, after plain ansible-playbook has written it to a file."""
    copy = {"dest": str(folder / "seen.json"), "content": f"{{{{ {expression} | to_json }}}}"}
    task = {"ansible.builtin.copy": copy, "delegate_to": "localhost"}
    (folder / "play.yml").write_text(json.dumps([{"hosts": "cp1", "tasks": [task]}]))
    play = ansible.Play(str(folder / "play.yml"), inventory, variables=variables)
    environment = os.environ | {"ANSIBLE_CONFIG": str(ansible.configuration())}
    done = subprocess.run(
        [ansible.program(), *ansible.argv(play)], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "seen.json").read_text())


def test_adopted_settings_reach_the_nodes_unchanged_after_later_edits(adopt, templates, tmp_path):
    texts = [*templates.values()]
    config = {"mode": "ipvs", **templates, **dict.fromkeys(texts, "key"), "nested": {"list": texts, texts[0]: "3"}}
    machine = test_adoption.given(CP1, "kube-scheduler", f"--log-dir={texts[0]}")
    machine = replace(machine, kubelet=json.dumps(config), audit_policy=f"{texts[2]}\nkind: Policy\n")
    adopt(machine, kube_proxy=json.dumps(config), dry_run=True)
    hosts = adopt(machine, kube_proxy=json.dumps(config)).directory.absolute() / "hosts.yml"

    assert write_versions(hosts, {"cluster_kubernetes_version": "1.36.8"})
    assert write_signer(hosts, SIGNER)
    cluster = write_hosts(hosts, with_nodes(hosts, {"wk9": "10.203.2.39"}, "worker")[0])
    spec = cluster.spec
    assert spec.kubelet_config == spec.kube_proxy_config == config
    assert spec.kube_scheduler_extra_args["log-dir"] == texts[0]
    assert spec.kube_apiserver_audit_policy == machine.audit_policy

    expression = "[kubelet_config, hostvars.wk9.kube_proxy_config, kubelet_config | list, kube_apiserver_audit_policy]"
    assert written_by_ansible(tmp_path, hosts, expression) == [config, config, [*config], machine.audit_policy]

    copied = operator_inventory(cluster, dict.fromkeys((node.name for node in cluster.nodes), ""))
    (hosts.parent / "group_vars" / "all.yml").write_text(copied["all.yml"])
    assert load_inventory(hosts).spec == spec


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize("source", ["admin.conf", "kubeadm-config"])
def test_an_endpoint_that_is_a_template_is_refused(adopt, templates, tmp_path, source, dry_run):
    for text in templates.values():
        machine = replace(CP1, endpoint=f"https://{text if source == 'admin.conf' else '127.0.0.1:6443'}")
        with pytest.raises(Refused):
            adopt(machine, kubeadm=json.dumps({"controlPlaneEndpoint": text}), dry_run=dry_run)
    assert not (tmp_path / "inventories").exists()


@pytest.mark.parametrize(
    "node",
    [
        FoundNode("win1", ("-oProxyCommand=false", "10.203.2.11"), control_plane=False, system="windows"),
        FoundNode("win1", ("fe80::1%$(false)", "10.203.2.11"), control_plane=False, system="windows"),
        FoundNode("wk[1:3]", ("10.203.2.33",), control_plane=False),
        FoundNode("{{ 1 + 1 }}", ("10.203.2.33",), control_plane=False),
    ],
    ids=["option", "zone", "range", "template"],
)
def test_names_and_addresses_are_validated_before_any_other_node_is_contacted(adopt, node):
    with pytest.raises(Refused):
        adopt(nodes=(*CLUSTER.nodes, node))


def test_a_node_that_is_left_out_may_report_any_address(adopt):
    node = FoundNode("win1", ("-oProxyCommand=false",), control_plane=False, system="windows")
    assert [name for name, _ in adopt(nodes=(*CLUSTER.nodes, node)).inventory.workers] == ["wk1"]


def test_extra_variables_are_not_templates(templates, tmp_path):
    hosts = create_inventory(InitRequest("prod", CP1_ONLY, (), "192.0.2.100")).absolute() / "hosts.yml"
    value = {"texts": [*templates.values()], **dict.fromkeys(templates.values(), "key")}
    assert written_by_ansible(tmp_path, hosts, "[given, given | list]", given=value) == [value, [*value]]


def test_names_and_addresses_on_the_command_line_stay_text(templates):
    text = templates["expression"]
    for request in (
        InitRequest("prod", CP1_ONLY, (), text),
        InitRequest("prod", (("cp1", text),), (), "192.0.2.100"),
        InitRequest("x\n---\n#", CP1_ONLY, (), "192.0.2.100"),
    ):
        with pytest.raises(UsageError) as caught:
            create_inventory(request)
        assert "YAML" not in caught.value.message
    hosts = create_inventory(InitRequest("prod", CP1_ONLY, (), "192.0.2.100")) / "hosts.yml"
    for address in (json.dumps(text), "192.0.2.12, ansible_user: other"):
        with pytest.raises(UsageError):
            with_nodes(hosts, {"cp2": address})
        with pytest.raises(UsageError):
            with_address(hosts, "cp1", address)


def test_the_users_own_ssh_settings_may_be_templates():
    folder = create_inventory(InitRequest("prod", CP1_ONLY, (), "192.0.2.100", key="{{ inventory_dir }}/key"))
    assert load_inventory(folder).nodes[0].ssh.key_file == folder.absolute() / "key"


PIECES = [
    *"{}[]#%:,'\"\\\n\r\t =-?!&*~\x85\u2028é",
    "{{",
    "#jinja2:",
    "1",
    "0x1",
    "1e3",
    "1:2",
    "no",
    "<<",
    "---",
    "{x: ",
]
texts = st.lists(st.sampled_from(PIECES), max_size=5).map("".join)


@settings(
    max_examples=25, deadline=None, derandomize=True, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
)
@given(st.dictionaries(texts, texts | st.lists(texts) | st.dictionaries(texts, texts), min_size=10))
def test_any_text_is_read_back_as_it_was_written(config):
    request = InitRequest("prod", CP1_ONLY, (), "192.0.2.100", adopted={"kubelet_config": config})
    assert draft_inventory(request).spec.kubelet_config == config


@pytest.mark.parametrize("field", ["host", "proxy_jump"])
def test_a_destination_is_never_an_option_of_ssh(field):
    with suppress(UsageError):  # newer versions of ssh refuse such a host name
        assert route(replace(SshTarget("127.0.0.1"), **{field: "-V"}))[0].host == "-v"  # not ssh's version


def test_an_inventory_cannot_give_ansible_an_option_as_a_host():
    with pytest.raises(UsageError, match="ansible_host"):
        draft_inventory(InitRequest("prod", (("cp1", "-v"),), (), "192.0.2.100", node_addresses={"cp1": "192.0.2.11"}))


def test_a_path_from_a_manifest_is_never_an_option():
    manifest = "- --etcd-cafile=-delete\n- --etcd-certfile=/etc/ssl/client.pem\n"  # a backup passes them to find
    assert [*etcd_files(manifest).values()] == ["/etc/ssl/client.pem"]
