# Leftovers from Docker: a containerd configuration that disables the CRI plugin, and the docker0 bridge.
# Common on repurposed hosts.
if [ ! -e /var/lib/docker ]; then
    mkdir -p /var/lib/docker /etc/containerd
    echo 'disabled_plugins = ["cri"]' >/etc/containerd/config.toml
fi
ip link add docker0 type bridge
ip address add 172.17.0.1/16 dev docker0
ip link set docker0 up
