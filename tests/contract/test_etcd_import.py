import subprocess
import sys


def python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False)


def test_importing_the_package_loads_no_grpc() -> None:
    printed = python(
        "import sys, cpkit.etcd.client; print([m for m in ('grpc', 'etcd3', 'google.protobuf') if m in sys.modules])"
    )
    assert (printed.stdout, printed.stderr) == ("[]\n", "")


def test_etcd3_runs_on_the_stubs_of_a_current_etcd() -> None:
    printed = python(
        "from cpkit.etcd import rpc; import etcd3\n"
        "assert etcd3.etcdrpc is rpc.etcdrpc\n"
        "print(etcd3.__version__, rpc.etcdrpc.MemberAddRequest(isLearner=True).isLearner, rpc.etcdrpc.NOSPACE)"
    )
    assert (printed.stdout, printed.stderr) == ("0.12.0 True 1\n", "")


def test_an_unconnected_client_left_open_prints_nothing_at_exit() -> None:
    printed = python(
        "from cpkit.etcd.client import MemberClient, EtcdError\n"
        "client = MemberClient('127.0.0.1', 9, ca=b'x', cert=b'x', key=b'x', timeout=0.5)\n"
        "try:\n    client.status()\n"
        "except EtcdError as error:\n    print(type(error).__name__)"
    )
    assert (printed.returncode, printed.stdout, printed.stderr) == (0, "EtcdUnavailable\n", "")
