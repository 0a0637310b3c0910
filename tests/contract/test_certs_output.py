"""The table and JSON of `cpkit certs`."""

import json
from io import StringIO

import pytest

from cpkit.health.certificates import CREDENTIAL_CHECKS
from cpkit.health.checks import judge
from cpkit.output.certs import certs_json, certs_page
from cpkit.output.terminal import Terminal
from tests.unit.health_snapshots import NAMES, captured


def rendered(name: str, width: int, *, wide: bool = False) -> str:
    out = StringIO()
    snapshot = captured(name)
    Terminal(file=out, width=width).print(
        certs_page(snapshot, judge(snapshot, CREDENTIAL_CHECKS), width=width, wide=wide)
    )
    return out.getvalue()


@pytest.mark.parametrize("width", [80, 100])
@pytest.mark.parametrize("name", NAMES)
def test_the_table_fits_the_terminal_without_truncation(name: str, width: int) -> None:
    text = rendered(name, width)
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width


def test_equal_nodes_share_a_line_except_in_the_wide_table() -> None:
    lines = [line.split() for line in rendered("healthy", 100).splitlines()]
    assert [line[2:5] for line in lines if line[1:2] == ["apiserver"]] == [["cp1", "cp2", "cp3"]]
    wide = rendered("healthy", 200, wide=True)
    assert len([line for line in wide.splitlines() if line.split()[2:3] == ["apiserver"]]) == 3
    assert "CN=kube-apiserver" in wide


def test_json_has_every_credential() -> None:
    snapshot = captured("one_off")
    document = json.loads(certs_json(snapshot, judge(snapshot, CREDENTIAL_CHECKS)))
    assert document["verdict"] == "unknown"
    assert {"cp1", "cp2", "cp3"} <= {credential["node"] for credential in document["credentials"]}
    uses = {
        (credential["node"], credential["name"]): (credential["served"], credential["level"])
        for credential in document["credentials"]
    }
    assert uses["cp2", "apiserver"] == ("yes", "ok")
    assert uses["cp3", "everything"] == ("", "unknown")
