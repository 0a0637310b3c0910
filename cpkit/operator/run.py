"""Run a replica of the operator: one acts, the others wait."""

import logging
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread

import kopf
from kubernetes import config
from kubernetes.leaderelection.electionconfig import Config
from kubernetes.leaderelection.leaderelection import LeaderElection

from cpkit.errors import CpkitError
from cpkit.kube import Api, api_of_kubeconfig, api_of_pod
from cpkit.operations.operator import BACKUPS, CONTROL_PLANES, GROUP, NAMESPACE, SCHEDULES
from cpkit.operator.api import (
    LEASE_SECONDS,
    RENEW_SECONDS,
    RETRY_SECONDS,
    InventorySecret,
    Lease,
    Objects,
)
from cpkit.operator.commands import Commands
from cpkit.operator.controllers import CLUSTER, Operator
from cpkit.operator.metrics import Metrics, serve
from cpkit.runs.cluster_lock import lock_owner, release_own_locks

log = logging.getLogger(__name__)
KINDS_INTERVAL = 5.0  # seconds between two looks for the definitions of cpkit's kinds


def run_replica(kubeconfig: Path | None, port: int) -> None:
    """Wait for the Lease, then act until the process is told to end; only a Pod needs no kubeconfig."""
    kopf.configure(log_format=kopf.LogFormat.JSON)
    for name in ("leaderelection", "kopf.objects", "paramiko"):  # each renewal, look at an object, and connection
        logging.getLogger(name).setLevel(logging.WARNING)
    memory = Path(tempfile.mkdtemp(prefix="cpkit-operator-", dir="/dev/shm"))
    if kubeconfig:
        config.load_kube_config(str(kubeconfig), temp_file_path=str(memory))  # where it writes the key
        api = api_of_kubeconfig(kubeconfig.read_text())
    else:
        config.load_incluster_config()
        api = api_of_pod()
    metrics = Metrics()
    serve(metrics, port)
    lease, code = Lease(metrics.api_answered), 1
    try:
        _lead(lease, memory)
        metrics.leads = True
        log.info("leading, as %s", lock_owner())
        kopf.run(standalone=True, namespaces=[NAMESPACE], memo=kopf.Memo(operator=_prepare(api, memory, metrics)))
        code = 0
        lease.release()
    except Exception:
        log.exception("the operator failed")
    finally:
        _end(memory, code)  # and with it the thread that would take the Lease again


def _lead(lease: Lease, memory: Path) -> None:
    """Return once this replica leads; when it has lost the Lease, the process ends, and its commands with it."""
    leading = Event()
    election = Config(lease, LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS, leading.set, lambda: None)

    def elect() -> None:
        try:
            LeaderElection(election).run()
            log.error("the Lease was lost")
        except Exception:
            log.exception("the election of a leader failed")
        finally:
            _end(memory, 1)

    Thread(target=elect, daemon=True).start()
    leading.wait()


def _end(memory: Path, code: int) -> None:
    """End at once, and leave no key behind."""
    shutil.rmtree(memory, ignore_errors=True)
    os._exit(code)


def _prepare(api: Api, memory: Path, metrics: Metrics) -> Operator:
    """Wait for the definitions of cpkit's kinds, and see to it that there is a ControlPlane."""
    objects = Objects(api)
    while not {CONTROL_PLANES, SCHEDULES, BACKUPS} <= {each["name"] for each in objects.kinds()}:
        time.sleep(KINDS_INTERVAL)
    operator = Operator(objects, Commands(InventorySecret(api, memory)), metrics, {})
    operator.create_control_plane()
    operator.status = objects.get(CONTROL_PLANES, CLUSTER).get("status", {})
    with suppress(CpkitError):  # it is done to be tidy; a change would say what is wrong
        release_own_locks(operator.load_cluster())
    return operator


@kopf.on.startup()
async def configure(settings: kopf.OperatorSettings, **_: object) -> None:
    """Work within one namespace, and leave only marks that bear cpkit's name."""
    settings.scanning.disabled = True
    settings.posting.enabled = False
    settings.persistence.finalizer = f"{GROUP}/operator"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=GROUP)
    settings.persistence.diffbase_storage = kopf.AnnotationsDiffBaseStorage(prefix=GROUP)
    settings.networking.request_timeout = 30
