"""Hints for fixing health findings, with one class for each way to run a control plane."""

from shlex import quote

from cpkit.layout.paths import KUBELET_PKI, MANIFESTS, PKI


class Remedies:
    """Remedies for a control plane that cpkit runs as systemd services."""

    install = "Run cpkit bootstrap."
    same_files = "Run cpkit bootstrap to install the same files on every node."
    same_flags = "Review the changes with cpkit plan, then run cpkit reconfigure."
    same_encryption = "Finish the encryption key rotation: cpkit encryption rotate"
    signer = (
        "Restore the key. To store it elsewhere afterward, disable the signer in the inventory\n"
        "  (kube_controller_manager_extra_args: {controllers:\n"
        '  "*,bootstrapsigner,tokencleaner,-certificatesigningrequest-signing-controller"}), run cpkit reconfigure,\n'
        "  and remove the key again."
    )
    forwarding = "Run cpkit reconfigure to enable it."
    register = "Run cpkit reconfigure to register the node again."
    label = "Run cpkit reconfigure."
    fast_disk = "Give etcd a fast, dedicated disk: slow disks cause leader elections. cpkit preflight measures it."
    quota = "etcd_quota_backend_bytes"
    odd_members = "See: cpkit node add --help, cpkit node remove --help"
    start_etcd = "systemctl start etcd"

    def logs(self, component: str) -> str:
        return f"systemctl status {component}, journalctl -u {component}"

    def restart(self, component: str, node: str) -> str:
        return f"cpkit gate before {node}, then restart {component} on that node."

    def renew(self, _certificate: str) -> str:
        return "Renew it without a restart: cpkit rotate-certs"

    def issue(self, certificate: str) -> str:
        """Return how to replace a missing or invalid certificate."""
        return self.renew(certificate)

    def recover(self, _certificate: str) -> str:
        """Return how to replace an expired certificate."""
        return "Renew it now: cpkit rotate-certs. If the cluster is down: cpkit rotate-certs --recover-expired"

    def replace_ca(self) -> str:
        return "Replace the CAs and every certificate they issued: cpkit rotate-certs --ca all"

    def add(self, node: str) -> str:
        return f"cpkit node add {node}"

    def remove(self, name: str, member_id: str, _leader: str) -> str:
        return f"cpkit node remove {quote(name or member_id)}"

    def replace(self, node: str, *, abandon_data: bool = False) -> str:
        return f"cpkit node replace {node}{' --abandon-data' if abandon_data else ''}"


MOVE_DUPLICATE = (
    f"Move the file out of {MANIFESTS}: the kubelet runs every file there whose name does not start\n"
    "  with a dot. If it is the component's only manifest, rename it to COMPONENT.yaml instead."
)
MANUAL_CA_ROTATION = "https://kubernetes.io/docs/tasks/tls/manual-rotation-of-ca-certificates/"
ETCDCTL = (
    f"etcdctl --cacert {PKI}/etcd/ca.crt --cert {PKI}/etcd/healthcheck-client.crt "
    f"--key {PKI}/etcd/healthcheck-client.key"
)


class KubeadmRemedies(Remedies):
    """Remedies for a control plane that kubeadm runs as static Pods."""

    install = f"Restore its static Pod manifest in {MANIFESTS}."
    same_files = "Copy the correct files from another node."
    same_flags = f"Compare {MANIFESTS}/kube-apiserver.yaml across the nodes."
    same_encryption = (
        "Use the same --encryption-provider-config everywhere: an API server with different keys cannot read Secrets."
    )
    signer = f"Restore the key, or remove the --cluster-signing-* flags from {MANIFESTS}/kube-controller-manager.yaml."
    forwarding = "Run `sysctl -w net.ipv4.ip_forward=1`, and persist the setting in /etc/sysctl.d."
    register = "The kubelet registers the node at startup: systemctl restart kubelet."
    label = "On the node: kubeadm init phase mark-control-plane"
    fast_disk = "Give etcd a fast, dedicated disk: slow disks cause leader elections."
    quota = f"--quota-backend-bytes in {MANIFESTS}/etcd.yaml"
    odd_members = "See: kubeadm join --help, kubeadm reset --help"
    start_etcd = f"systemctl start kubelet, with {MANIFESTS}/etcd.yaml in place"

    def logs(self, component: str) -> str:
        if component == "kubelet":
            return super().logs(component)
        return f"sudo sh -c 'tail /var/log/pods/*_{component}-*/*/*.log'"

    def restart(self, component: str, node: str) -> str:
        manifest = f"{MANIFESTS}/{component}.yaml"
        return f"cpkit gate before {node}, then move {manifest} away on that node, and back once the process exits."

    def renew(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return "The kubelet renews it automatically if it can reach the API server. See: journalctl -u kubelet"
        return super().renew(certificate)

    def issue(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return self.renew(certificate)
        return (
            "Move invalid files aside and run: kubeadm init phase certs all --config FILE, or phase kubeconfig all.\n"
            "  FILE is the ClusterConfiguration in: kubectl -n kube-system get configmap kubeadm-config -o yaml"
        )

    def replace_ca(self) -> str:
        return f"kubeadm cannot rotate CAs: {MANUAL_CA_ROTATION}"

    def add(self, node: str) -> str:
        return f"on {node}, kubeadm reset, and then kubeadm join --control-plane"

    def remove(self, _name: str, member_id: str, leader: str) -> str:
        return f"kubectl --namespace kube-system exec etcd-{leader} -- {ETCDCTL} member remove {member_id}"

    def replace(self, node: str, *, abandon_data: bool = False) -> str:  # noqa: ARG002 - kubeadm reset always deletes the data
        return self.add(node)


class KubesprayRemedies(KubeadmRemedies):
    """Remedies for Kubespray, whose next run would undo manual changes. etcd is a systemd service."""

    install = same_flags = label = "Run Kubespray's cluster.yml."
    quota = "Kubespray's etcd_quota_backend_bytes"
    odd_members = "Add a member with Kubespray's cluster.yml, or remove one with its remove-node.yml."
    start_etcd = Remedies.start_etcd

    def logs(self, component: str) -> str:
        return Remedies.logs(self, component) if component == "etcd" else super().logs(component)

    def restart(self, component: str, node: str) -> str:
        return Remedies.restart(self, component, node) if component == "etcd" else super().restart(component, node)

    def renew(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return super().renew(certificate)
        if "etcd" in certificate:
            return (
                "Run Kubespray's cluster.yml with force_etcd_cert_refresh=true. To find the file: cpkit certs -o json"
            )
        return "Run Kubespray's k8s-certs-renew.sh on each control-plane node, one at a time."

    def issue(self, certificate: str) -> str:
        return self.renew(certificate)

    def recover(self, certificate: str) -> str:
        return self.renew(certificate)

    def add(self, node: str) -> str:
        return f"Kubespray's remove-node.yml with node={node}, and then its cluster.yml"

    def remove(self, _name: str, member_id: str, leader: str) -> str:
        return f"on {leader}, etcdctl.sh member remove {member_id}"


class ExternalEtcdRemedies(KubeadmRemedies):
    """Remedies for a kubeadm control plane with an external etcd that cpkit knows nothing about."""

    quota = "etcd's --quota-backend-bytes"
    odd_members = "See: etcdctl member --help"

    def logs(self, component: str) -> str:
        return "read etcd's log" if component == "etcd" else super().logs(component)

    def renew(self, certificate: str) -> str:
        return (
            "Issue a new certificate from the external etcd's CA."
            if "etcd" in certificate
            else super().renew(certificate)
        )

    def issue(self, certificate: str) -> str:
        return self.renew(certificate) if "etcd" in certificate else super().issue(certificate)

    def recover(self, certificate: str) -> str:
        return self.renew(certificate) if "etcd" in certificate else super().recover(certificate)

    def add(self, node: str) -> str:
        return f"etcdctl member add {node} (see the etcd documentation), or correct cluster_external_etcd"

    def remove(self, _name: str, member_id: str, _leader: str) -> str:
        return f"etcdctl member remove {member_id}. If it is a new member, add it to cluster_external_etcd"
