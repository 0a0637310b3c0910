"""Health checks: pure functions that turn a snapshot into findings."""

# Importing a module registers its checks. They are reported in this order.
from cpkit.health import etcd, control_plane, load_balancers, certificates, nodes, kubelets, runtime, pod_network  # noqa: F401, I001
