# yaml-language-server: $schema=.schema/hosts.json
# Hosts of the cluster example. Cluster variables are in group_vars/all.yml.
#
# ansible_host: Host name or IP address for SSH.
# node_address: IPv4 address that other nodes use to reach this host. Defaults to ansible_host.
---
all:
  children:
    # Use 1, 3, 5, or 7 hosts. All are equal, and their order does not matter.
    control_plane:
      hosts:
        cp1: {ansible_host: 192.0.2.11}
        cp2: {ansible_host: 192.0.2.12}
        cp3: {ansible_host: 192.0.2.13}
    # These hosts share the endpoint's virtual IP (VIP). Use two for high availability.
    # To use your own load balancer as the endpoint, set `hosts: {}`.
    load_balancer:
      hosts:
        lb1: {ansible_host: 192.0.2.21}
        lb2: {ansible_host: 192.0.2.22}
    # Workers run your workloads. Without workers, Pods must tolerate the control-plane taint,
    # unless the cluster has only one node.
    worker:
      hosts:
        wk1: {ansible_host: 192.0.2.31}
        wk2: {ansible_host: 192.0.2.32}
