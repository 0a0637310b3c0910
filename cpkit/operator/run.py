"""Run an operator replica. The leader reconciles, and the others stand by."""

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
from cpkit.operator.api import LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS, InventorySecret, Lease, Objects
from cpkit.operator.commands import Commands
from cpkit.operator.controllers import CLUSTER, Operator
from cpkit.operator.metrics import Metrics, serve
from cpkit.runs.cluster_lock import lock_owner, release_own_locks

log = logging.getLogger(__name__)
KINDS_INTERVAL = 5.0  # seconds between checks for cpkit's CRDs


def run_replica(kubeconfig: Path | None, port: int) -> None:
    """Acquire the Lease, then reconcile until the process is stopped. A kubeconfig is required outside a Pod."""
    kopf.configure(log_format=kopf.LogFormat.JSON)
    for name in ("leaderelection", "kopf.objects", "paramiko"):  # these log every renewal, event and connection
        logging.getLogger(name).setLevel(logging.WARNING)
    memory = Path(tempfile.mkdtemp(prefix="cpkit-operator-", dir="/dev/shm"))
    if kubeconfig:
        config.load_kube_config(str(kubeconfig), temp_file_path=str(memory))  # keeps the client key off the disk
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
        log.info("became the leader as %s", lock_owner())
        kopf.run(standalone=True, namespaces=[NAMESPACE], memo=kopf.Memo(operator=_prepare(api, memory, metrics)))
        code = 0
        lease.release()
    except Exception:
        log.exception("the operator failed")
    finally:
        _end(memory, code)  # also ends the election thread, which would reacquire the Lease


def _lead(lease: Lease, memory: Path) -> None:
    """Block until this replica is the leader. If it later loses the Lease, the process and its commands exit."""
    leading = Event()
    election = Config(lease, LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS, leading.set, lambda: None)

    def elect() -> None:
        try:
            LeaderElection(election).run()
            log.error("the Lease was lost")
        except Exception:
            log.exception("leader election failed")
        finally:
            _end(memory, 1)

    Thread(target=elect, daemon=True).start()
    leading.wait()


def _end(memory: Path, code: int) -> None:
    """Delete the keys on tmpfs, and exit immediately."""
    shutil.rmtree(memory, ignore_errors=True)
    os._exit(code)


def _prepare(api: Api, memory: Path, metrics: Metrics) -> Operator:
    """Wait for cpkit's CRDs, and make sure that the ControlPlane exists."""
    objects = Objects(api)
    while not {CONTROL_PLANES, SCHEDULES, BACKUPS} <= {resource["name"] for resource in objects.kinds()}:
        time.sleep(KINDS_INTERVAL)
    operator = Operator(objects, Commands(InventorySecret(api, memory)), metrics, {})
    operator.create_control_plane()
    operator.status = objects.get(CONTROL_PLANES, CLUSTER).get("status", {})
    with suppress(CpkitError):  # only cleanup; the next change reports any real problem
        release_own_locks(operator.load_cluster())
    return operator


@kopf.on.startup()
async def configure(settings: kopf.OperatorSettings, **_: object) -> None:
    """Restrict kopf to one namespace, and put its finalizer and annotations under cpkit's API group."""
    settings.scanning.disabled = True
    settings.posting.enabled = False
    settings.persistence.finalizer = f"{GROUP}/operator"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=GROUP)
    settings.persistence.diffbase_storage = kopf.AnnotationsDiffBaseStorage(prefix=GROUP)
    settings.networking.request_timeout = 30
