"""A secret in an inventory is never printed, and Ansible never alters one without a warning."""

import json
import subprocess
import sys

import pytest
from ansible.parsing.vault import VaultLib, VaultSecret

from cpkit.cli.app import main
from cpkit.inventory import load
from cpkit.inventory.load import load_inventory, read_quietly
from cpkit.operations.operator import operator_inventory
from tests.contract.test_inventory_ansible import write
from tests.contract.test_untrusted_text import written_by_ansible

pytestmark = pytest.mark.usefixtures("empty_home")

HOSTS = "all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}}\n"
LOGIN = "containerd_registry_logins:\n  example.org:\n    username: nodes\n    password: "
INVALID = ["Xy{%hunter2", "Xy{{hunter2", "Xy{#hunter2", "a{{hunter2}}", "a{{b|hunter2}}"]
INVALID += ["#jinja2:hunter2", "#jinja2:hunter2:1\nb"]
# Release 0.2.0 loads these, with the value that Ansible makes of them.
ALTERED = {"ab{#cd#}hunter2": "abhunter2", "a{{1}}hunter2": "a1hunter2", "a{{'hunter2'}}b": "ahunter2b"}
ALTERED |= {"#jinja2:trim_blocks:True\nhunter2": "hunter2"}


@pytest.fixture
def inventory(tmp_path):
    def write_inventory(variables, hosts=HOSTS):
        text = f"cluster_name: prod\ncluster_endpoint: 192.0.2.11\n{variables}\n"
        return write(tmp_path / "prod", {"hosts.yml": hosts, "group_vars/all.yml": text})

    return write_inventory


@pytest.fixture
def show(inventory, monkeypatch, capfd):
    """Run `cpkit inventory`, which must not print the secret; return its exit code and output."""

    def run(variables, *words, hosts=HOSTS):
        monkeypatch.setenv("COLUMNS", "300")
        load._print_once.cache_clear()
        monkeypatch.setattr(sys, "argv", ["cpkit", "inventory", "-i", str(inventory(variables, hosts)), *words])
        with pytest.raises(SystemExit) as ended:
            main()
        printed = "".join(capfd.readouterr())
        assert "hunter" not in printed
        return ended.value.code, printed

    return run


@pytest.mark.parametrize(
    "place",
    [
        f"{LOGIN}SECRET",
        "ansible_become_password: SECRET",
        f"x_first: SECRET\nx_second: '{{{{ x_first }}}}'\n{LOGIN}'{{{{ x_second }}}}'",
        "x_all: {a: {username: nodes, password: SECRET}}\ncontainerd_registry_logins: '{{ x_all }}'",
        "kube_apiserver_extra_args: {oidc-client-secret: SECRET}",
    ],
    ids=["registry", "sudo", "indirect", "mapping", "flag"],
)
def test_a_password_that_looks_like_a_template_is_reported_unseen(show, place):
    for password in [*INVALID, *ALTERED]:
        code, printed = show(place.replace("SECRET", json.dumps(password)))
        assert (code, "!unsafe" in printed) == (2 if password in INVALID else 0, True), password


@pytest.mark.parametrize(("written", "password"), ALTERED.items())
def test_an_altered_password_keeps_its_earlier_meaning(inventory, written, password):
    loaded = read_quietly(inventory(f"ansible_become_password: {json.dumps(written)}"))
    assert loaded.cluster.nodes[0].ssh.become_password == password
    assert [warning.place.line for warning in loaded.warnings] == [3]


@pytest.mark.parametrize(
    "line",
    [
        'ansible_sudo_pass: "a{#b#}hunter2"',
        'ansible_galaxy_token: "a{%hunter2"',
        'artifacts_source: "https://me:a{#b#}hunter2@mirror.example.org"',
        'x_a: me\nx_b: "a{#b#}hunter2"\nartifacts_source: "https://{{ x_a }}:{{ x_b }}@mirror.example.org"',
    ],
)
def test_a_warning_quotes_no_secret(show, line):
    code, printed = show(line)
    assert (code, "!unsafe" in printed) == (0, True)


@pytest.mark.parametrize(
    "line",
    [
        'containerd_http_proxy: "http://me:a{{hunter2}}@proxy.example.org"',
        'backup_store: "s3://backups?secret=a{%hunter2"',
        "containerd_images: ['me:hunter2@example.org/app:1']",
        "backup_store: s3://AKIA:hunter2/hunter3@backups",
        "backup_store: sftp://me:a[hunter2]@nas.example.org/srv",
        "backup_store: sftp://me@example.org:hunter2/hunter3@nas.example.org/srv",
        'x_any: "a{%hunter2"\ncluster_dns_domain: "{{ x_any }}"',
        "containerd_registry_logins: {example.org: {username: me, password: a,hunter2}}",
        "containerd_registry_logins: {example.org: {username: me, password:hunter2}}",
        "containerd_registry_logins: {'me:hunter2@example.org': {}}",
        "ansible_become_password: !hunter'2",
        "ansible_become_password: *hunter2",
        "ansible_become_password: {{hunter2}}",
        "ansible_become_password: 'hunter'2'",
        "ansible_become_password: hunter2\nname: a reserved name, for which Ansible quotes the lines above",
    ],
)
def test_an_error_quotes_no_secret(show, line):
    assert show(line)[0] == 2


@pytest.mark.parametrize(
    "hosts",
    [
        "{cp1: {ansible_host: 192.0.2.11, ansible_become_password: a,hunter2}}",
        "[{cp1: {ansible_become_password: hunter2}}]",
        "cp1 ansible_become_password=hunter2",
    ],
)
def test_an_error_in_the_hosts_file_quotes_no_secret(show, hosts):
    assert show("", hosts=f"all: {{children: {{control_plane: {{hosts: {hosts}}}}}}}")[0] == 2


@pytest.mark.parametrize(
    "line",
    [
        "kube_apiserver_extra_args: {oidc-client-secret: hunter2}",
        "kubelet_config: {provider: {accessToken: hunter2}}",
        "backup_store: s3://backups?secret_access_key=hunter2&region=eu-1",
        "backup_store: s3://backups?endpoint=https://me:hunter2@s3.example.org",
        "artifacts_source: https://hunter2@mirror.example.org",
        "artifacts_source: https://me:hunter2/hunter3@mirror.example.org",
        "artifacts_source: https://mirror.example.org/bundle.tar?X-Amz-Signature=hunter2",
        "ansible_ssh_common_args: -o ProxyCommand='ncat --proxy-auth me:hunter2 --proxy 127.0.0.1:1 %h %p'",
    ],
)
def test_the_inventory_command_prints_no_secret(show, line):
    for output in ("table", "json"):
        assert show(line, "-o", output)[0] == 0


@pytest.mark.parametrize(
    ("written", "password"),
    [
        ('"{{ x_password }}"', "a{#b#}{%c"),
        ('"pre-{{ x_password }}"', "pre-a{#b#}{%c"),
        ('"{{ x_password }}{# rotated yearly #}"', "a{#b#}{%c"),
        ('"pre-{{ x_password }}{# rotated yearly #}"', "pre-a{#b#}{%c"),
        ("\"{{ lookup('env', 'REGISTRY_PASSWORD') }}\"", "a{{b}}"),
        ('"{% if x_password %}one{% else %}two{% endif %}"', "one"),
        ('"{% raw %}a{#b#}{% endraw %}"', "a{#b#}"),
        ("\"a{{ '{%' }}b\"", "a{%b"),
        ('"a{b}#c%}"', "a{b}#c%}"),
        ('!unsafe "#jinja2:a"', "#jinja2:a"),
        ("|\n      secret", "secret"),
    ],
)
def test_templates_and_escapes_give_the_intended_password(inventory, monkeypatch, written, password):
    monkeypatch.setenv("REGISTRY_PASSWORD", "a{{b}}")
    folder = inventory(f'x_password: !unsafe "a{{#b#}}{{%c"\nansible_become_password: {written}\n{LOGIN}{written}')
    assert not any("!unsafe" in warning.text for warning in read_quietly(folder).warnings)
    cluster = load_inventory(folder)
    assert cluster.nodes[0].ssh.become_password == password
    write(folder, {"group_vars/all.yml": operator_inventory(cluster, {"cp1": ""})["all.yml"]})
    for spec in (cluster.spec, load_inventory(folder).spec):
        assert spec.containerd_registry_logins["example.org"]["password"] == password


@pytest.mark.parametrize("reference", ["x_all.nodes.KEY", "x_all['nodes']['KEY']", "hostvars.cp1.x_all.nodes.KEY"])
def test_only_the_entry_that_a_template_uses_is_checked(show, reference):
    variables = 'x_good: "a{%hunter2"\nx_all: {nodes: {x_good: plain, x_bad: "a{#b#}hunter2"}}\n'
    for key, warns in ("x_good", False), ("x_bad", True):
        code, printed = show(f'{variables}{LOGIN}"{{{{ {reference.replace("KEY", key)} }}}}"')
        assert (code, "!unsafe" in printed) == (0, warns)


@pytest.mark.parametrize("store", ["sftp://me@nas.example.org:/volume1/@backup", "sftp://[2001:db8::1]/srv/@backup"])
def test_an_at_sign_in_a_path_is_not_taken_for_a_password(inventory, store):
    assert load_inventory(inventory(f"backup_store: {store}")).spec.backup_store == store


def test_an_undefined_variable_in_a_password_is_named(show):
    for template in ("{{ x_missing }}", "{{ hostvars.cp1.ansible_host }}{{ x_missing }}"):
        assert "x_missing" in show(f'{LOGIN}"{template}"')[1]


@pytest.fixture
def encrypt(tmp_path, monkeypatch):
    """Encrypt a text with a password that new processes find."""
    (tmp_path / "password").write_text("vault")
    monkeypatch.setenv("ANSIBLE_VAULT_PASSWORD_FILE", str(tmp_path / "password"))
    return lambda text: VaultLib().encrypt(text, VaultSecret(b"vault")).decode()


def test_an_encrypted_password_reaches_roles_unchanged(inventory, encrypt, tmp_path):
    password = "a{#b#}{{c}}{%d"
    value = f"!vault {json.dumps(encrypt(password))}"
    indirect = "  other.example.org: {username: nodes, password: '{{ x_password }}'}"
    folder = inventory(f"x_password: {value}\n{LOGIN}{value}\n{indirect}")
    logins = written_by_ansible(tmp_path, folder / "hosts.yml", "containerd_registry_logins")
    assert [login["password"] for login in logins.values()] == [password] * 2


@pytest.mark.parametrize(
    "line",
    ['ansible_become_password: "a{%hunter2"', 'ansible_user: "a{{hunter2}}"', "cluster_dns_domain: hunter\\2"],
)
def test_an_error_quotes_nothing_from_an_encrypted_file(inventory, encrypt, line):
    folder = write(inventory(""), {"group_vars/control_plane.yml": encrypt(line)})
    command = [sys.executable, "-m", "cpkit", "inventory", "-i", folder]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "control_plane.yml" in done.stderr) == (2, True), done.stderr
    assert "hunter" not in done.stdout + done.stderr
