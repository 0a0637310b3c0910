"""A member whose machine was put back from a snapshot."""

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

from cpkit.snapshot.agent.control_plane import lacks_entries
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum


def test_a_member_that_was_put_back_is_told_by_its_log(tmp_path: Path) -> None:
    with local_etcd(etcd_binary(), tmp_path) as local:
        # A leader that was elected meanwhile would not know what the member had confirmed.
        local.flags |= {"log-level": "info", "election-timeout": "3000"}
        for name in ("cp1", "cp2", "cp3"):
            local.add_peer(name)
        members = {name: local.start(name) for name in local.peers}
        for process in members.values():
            wait_for_quorum(process)
        with members["cp1"].client(timeout=20) as client:
            leader = client.status().leader
        with members["cp3"].client(timeout=20) as client:
            follower = members["cp1" if client.status().id == leader else "cp3"]
        home = tmp_path / follower.name

        def restart() -> EtcdMember:
            log = local.cleanup.enter_context((home / "log").open("ab"))
            member = replace(follower, process=subprocess.Popen(follower.process.args, stdout=log, stderr=log))
            local.cleanup.callback(member.stop)
            return member

        follower.stop()
        shutil.copytree(home / "data", home / "snapshot")
        running = restart()
        wait_for_quorum(running)
        with running.client(timeout=20) as client:
            for number in range(20):
                client.etcd3.put(f"key{number}", "value")
        running.stop()
        assert not lacks_entries((home / "log").read_text())

        shutil.rmtree(home / "data")
        (home / "snapshot").rename(home / "data")
        assert restart().process.wait(30)
        log = (home / "log").read_text()
        assert lacks_entries(log)
        assert not lacks_entries(f'{log}{{"msg":"ready to serve client requests"}}\n')
