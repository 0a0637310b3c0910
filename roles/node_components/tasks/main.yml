---
# With cluster__batch, these roles only return their files and units. Two module calls then install and start all of them.
- name: Collect the files and units
  vars:
    cluster__batch: true
  block:
    - name: Prepare containerd
      ansible.builtin.import_role: {name: containerd}
    - name: Prepare the NetworkPolicy controller
      ansible.builtin.import_role: {name: network_policy}
    - name: Prepare the kubelet
      ansible.builtin.import_role: {name: kubelet}
    - name: Prepare kube-proxy
      ansible.builtin.import_role: {name: kube_proxy}
    - name: Prepare the Pod network
      ansible.builtin.import_role: {name: pod_network}
    - name: Prepare the metrics relay
      ansible.builtin.import_role: {name: metrics_relay}

# The firewall rules must be loaded before the kubelet can start a Pod.
- name: Start containerd, the NetworkPolicy controller, and the Pod guard
  cpkit_files:
    batch: >-
      {{ [containerd__unit, network_policy__unit, pod_network__guard]
         | selectattr('batched', 'defined') | map(attribute='batched') }}

- name: Start the kubelet, kube-proxy, flannel, and the metrics relay
  cpkit_files:
    batch: >-
      {{ [kubelet__unit, kube_proxy__unit, pod_network__flannel, kube_proxy__monitor, metrics_relay__unit]
         | selectattr('batched', 'defined') | map(attribute='batched') }}
