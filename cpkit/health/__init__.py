"""Judge a snapshot: pure rules that turn facts into findings."""

# Importing a module of rules registers its checks, in the order they are reported.
from cpkit.health import etcd, control_plane, load_balancers, certificates, nodes, kubelets, runtime, pod_network  # noqa: F401, I001
