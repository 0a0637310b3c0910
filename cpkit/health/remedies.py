"""What to do about findings, by who runs the control plane."""

from shlex import quote

from cpkit.etcd.client import MemberRow
from cpkit.pki.authorities import PKI
from cpkit.snapshot.agent import KUBELET_PKI
from cpkit.snapshot.manifests import MANIFESTS
from cpkit.snapshot.model import Snapshot


class Remedies:
    """Where cpkit does, with services of systemd."""

    install = "Run cpkit bootstrap."
    same_files = "Run cpkit bootstrap, which installs the same files everywhere."
    same_flags = "See cpkit plan, then run cpkit reconfigure."
    same_encryption = "Finish the rotation of its key: cpkit encryption rotate"
    signer = (
        "Put the key back. To keep it elsewhere, then switch the signer off in the inventory\n"
        "  (kube_controller_manager_extra_args: {controllers:\n"
        '  "*,bootstrapsigner,tokencleaner,-certificatesigningrequest-signing-controller"}), run cpkit reconfigure,\n'
        "  and remove the key again."
    )
    forwarding = "Run cpkit reconfigure, which sets it."
    register = "Run cpkit reconfigure, which has it register again."
    label = "Run cpkit reconfigure."
    fast_disk = "etcd needs a fast disk of its own; slow ones cause elections. cpkit preflight measures it."
    quota = "etcd_quota_backend_bytes"
    odd_members = "See: cpkit node add --help, cpkit node remove --help"
    start_etcd = "systemctl start etcd"

    def logs(self, component: str) -> str:
        return f"systemctl status {component}, journalctl -u {component}"

    def restart(self, component: str, node: str) -> str:
        return f"cpkit gate before {node}, then restart {component} there."

    def renew(self, _certificate: str) -> str:
        return "Renew it without a restart: cpkit rotate-certs"

    def issue(self, certificate: str) -> str:
        """What replaces a certificate that is missing or wrong."""
        return self.renew(certificate)

    def recover(self, _certificate: str) -> str:
        """What replaces a certificate that has expired."""
        return "Renew it now: cpkit rotate-certs. If nothing works any more: cpkit rotate-certs --recover-expired"

    def replace_ca(self) -> str:
        return "Replace the CAs and all that they issued: cpkit rotate-certs --ca all"

    def add(self, node: str) -> str:
        return f"cpkit node add {node}"

    def remove(self, member: MemberRow, _leader: str) -> str:
        return f"cpkit node remove {quote(member.name or member.id)}"

    def replace(self, node: str, *, abandon_data: bool = False) -> str:
        return f"cpkit node replace {node}{' --abandon-data' if abandon_data else ''}"


MOVE_DUPLICATE = (
    f"Move the file out of {MANIFESTS}: the kubelet runs every file there whose name does not start\n"
    "  with a dot. If it is the component's only manifest, rename it to COMPONENT.yaml instead."
)
ETCDCTL = (
    f"etcdctl --cacert {PKI}/etcd/ca.crt --cert {PKI}/etcd/healthcheck-client.crt "
    f"--key {PKI}/etcd/healthcheck-client.key"
)


class KubeadmRemedies(Remedies):
    """Where kubeadm does, with static Pods. Each remedy is another one."""

    install = f"The kubelet runs what is in {MANIFESTS}. Put its manifest back."
    same_files = "Copy the right ones from another node."
    same_flags = f"Compare {MANIFESTS}/kube-apiserver.yaml of the nodes."
    same_encryption = (
        "Give all API servers the same --encryption-provider-config: Secrets are lost to one with other keys."
    )
    signer = f"Put the key back, or take the flags --cluster-signing-* out of {MANIFESTS}/kube-controller-manager.yaml."
    forwarding = "Set it now, and in /etc/sysctl.d: sysctl -w net.ipv4.ip_forward=1."
    register = "Its kubelet registers it when it starts: systemctl restart kubelet."
    label = "On it: kubeadm init phase mark-control-plane"
    fast_disk = "etcd needs a fast disk of its own; slow ones cause elections."
    quota = f"--quota-backend-bytes in {MANIFESTS}/etcd.yaml"
    odd_members = "See: kubeadm join --help, kubeadm reset --help"
    start_etcd = f"systemctl start kubelet, with {MANIFESTS}/etcd.yaml in its place"

    def logs(self, component: str) -> str:
        if component == "kubelet":
            return super().logs(component)
        return f"sudo sh -c 'tail /var/log/pods/*_{component}-*/*/*.log'"

    def restart(self, component: str, node: str) -> str:
        manifest = f"{MANIFESTS}/{component}.yaml"
        return f"cpkit gate before {node}, then move {manifest} away there, and back once its process has ended."

    def renew(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return "The kubelet renews it while it reaches the API: journalctl -u kubelet"
        return super().renew(certificate)

    def issue(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return self.renew(certificate)
        return (
            "Move what is wrong aside, then: kubeadm init phase certs all --config FILE, or phase kubeconfig all.\n"
            "  FILE is the ClusterConfiguration in: kubectl -n kube-system get configmap kubeadm-config -o yaml"
        )

    def replace_ca(self) -> str:
        return "kubeadm replaces none: https://kubernetes.io/docs/tasks/tls/manual-rotation-of-ca-certificates/"

    def add(self, node: str) -> str:
        return f"on {node}, kubeadm reset, and then kubeadm join --control-plane"

    def remove(self, member: MemberRow, leader: str) -> str:
        return f"kubectl --namespace kube-system exec etcd-{leader} -- {ETCDCTL} member remove {member.id}"

    def replace(self, node: str, *, abandon_data: bool = False) -> str:  # noqa: ARG002 - a reset always does
        return self.add(node)


class KubesprayRemedies(KubeadmRemedies):
    """Where kubespray does, whose next run would undo what is changed by hand. Its etcd is a service."""

    install = same_flags = label = "Run kubespray's cluster.yml."
    quota = "kubespray's etcd_quota_backend_bytes"
    odd_members = "Add one with kubespray's cluster.yml, or take one out with its remove-node.yml."
    start_etcd = Remedies.start_etcd

    def logs(self, component: str) -> str:
        return Remedies.logs(self, component) if component == "etcd" else super().logs(component)

    def restart(self, component: str, node: str) -> str:
        return Remedies.restart(self, component, node) if component == "etcd" else super().restart(component, node)

    def renew(self, certificate: str) -> str:
        if certificate.startswith(KUBELET_PKI):
            return super().renew(certificate)
        if "etcd" in certificate:
            return "Run kubespray's cluster.yml with force_etcd_cert_refresh=true. For its file: cpkit certs -o json"
        return "On one control-plane node after the other, run kubespray's k8s-certs-renew.sh"

    def issue(self, certificate: str) -> str:
        return self.renew(certificate)

    def recover(self, certificate: str) -> str:
        return self.renew(certificate)

    def add(self, node: str) -> str:
        return f"kubespray's remove-node.yml with node={node}, and then its cluster.yml"

    def remove(self, member: MemberRow, leader: str) -> str:
        return f"on {leader}, etcdctl.sh member remove {member.id}"


class ExternalEtcdRemedies(KubeadmRemedies):
    """Where kubeadm runs the control plane, and something unknown runs etcd."""

    quota = "etcd's --quota-backend-bytes"
    odd_members = "See: etcdctl member --help"

    def logs(self, component: str) -> str:
        return "read etcd's log" if component == "etcd" else super().logs(component)

    def renew(self, certificate: str) -> str:
        return (
            "Have the CA of the external etcd issue a new one." if "etcd" in certificate else super().renew(certificate)
        )

    def issue(self, certificate: str) -> str:
        return self.renew(certificate) if "etcd" in certificate else super().issue(certificate)

    def recover(self, certificate: str) -> str:
        return self.renew(certificate) if "etcd" in certificate else super().recover(certificate)

    def add(self, node: str) -> str:
        return f"etcdctl member add {node}, as etcd's manual shows; or correct cluster_external_etcd"

    def remove(self, member: MemberRow, _leader: str) -> str:
        return f"etcdctl member remove {member.id}. If it is a new one, add it to cluster_external_etcd"


REMEDIES = {"cpkit": Remedies(), "kubeadm": KubeadmRemedies(), "kubespray": KubesprayRemedies()}


def remedies(snapshot: Snapshot) -> Remedies:
    if snapshot.plan.external_etcd and snapshot.plan.layout == "kubeadm":
        return ExternalEtcdRemedies()
    return REMEDIES[snapshot.plan.layout]
