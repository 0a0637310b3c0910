"""The data of members that answer nobody, as after a restart without a majority."""

import shutil
import subprocess
from contextlib import closing
from pathlib import Path

from cpkit.backup.stopped import serve_alone
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum
from tests.contract.processes import free_port


def test_a_member_that_has_lost_the_others_can_be_read(tmp_path: Path) -> None:
    with local_etcd(etcd_binary(), tmp_path) as local:
        for name in ("cp1", "cp2", "cp3"):
            local.add_peer(name)
        members = [local.start(name) for name in local.peers]
        for member in members:
            wait_for_quorum(member)
        with members[0].client(timeout=20) as client:
            written = client.etcd3.put("key", "value").header.revision
        for member in members:
            member.process.terminate()
            member.process.wait(10)

        home = tmp_path / "cp1"
        for name in ("server", "peer"):
            for kind in ("crt", "key"):
                shutil.copy(home / f"tls.{kind}", home / f"{name}.{kind}")
        shutil.copytree(home / "data" / "member", tmp_path / "copy" / "member")
        port = free_port()
        flags = [f"--data-dir={tmp_path}/copy", *serve_alone(str(home), port, free_port())]
        process = subprocess.Popen([etcd_binary(), *flags], stderr=subprocess.DEVNULL)
        reader = EtcdMember("cp1", port, "", process, local.authority)
        local.cleanup.callback(reader.stop)
        wait_for_quorum(reader)
        with reader.client(timeout=20) as client:
            assert client.status().revision == written
            with closing(client.snapshot(timeout=20)) as snapshot:
                assert snapshot.size > 0
