---
- name: Verify the hosts
  hosts: control_plane:load_balancer
  become: true
  tasks:
    - name: Read the cluster record and the etcd user
      ansible.builtin.shell: |
        stat --format '%n %a %U:%G' /etc/cpkit /etc/cpkit/cluster.json
        cat /etc/cpkit/cluster.json
        getent passwd etcd
      register: result
      changed_when: false
      failed_when: false

    - name: Check that the record has the cluster name, node name, and address
      ansible.builtin.assert:
        that:
          - result.stdout_lines[:2] == ['/etc/cpkit 755 root:root', '/etc/cpkit/cluster.json 644 root:root']
          - (result.stdout_lines[2] | from_json).name == 'mol-node'
          - (result.stdout_lines[2] | from_json).node == inventory_hostname
          - (result.stdout_lines[2] | from_json).address == node_address

    - name: Check that the etcd user exists only on control-plane nodes, and cannot log in
      ansible.builtin.assert:
        that: >-
          result.stdout_lines[3] is match('^etcd:.*:/var/lib/etcd:/usr/sbin/nologin$')
          if inventory_hostname in groups.control_plane else result.stdout_lines | length == 3
