---
- name: Verify etcd
  hosts: control_plane
  become: true
  any_errors_fatal: true
  vars:
    pki: /etc/kubernetes/pki/etcd
    etcdctl: >-
      /opt/cpkit/etcd/current/etcdctl --command-timeout=5s --cacert={{ pki }}/ca.crt
      --cert={{ pki }}/healthcheck-client.crt --key={{ pki }}/healthcheck-client.key
    servers: "{{ cluster__members | map('extract', hostvars, 'node_address') | map('regex_replace', '^(.*)$', 'https://\\1:2379') }}"
    all_endpoints: "{{ servers | join(',') }}"
  tasks:
    - name: Read the service's state
      ansible.builtin.shell: |
        systemctl show etcd --property=ActiveState,UnitFileState,Type,NRestarts
        ps -o user= -p "$(systemctl show etcd --property=MainPID --value)"
        stat --format '%n %a %U:%G' /etc/systemd/system/etcd.service /var/lib/etcd /var/lib/etcd/member
        readlink /opt/cpkit/etcd/current
      register: service
      changed_when: false

    - name: Check that etcd is enabled, runs as its own user, and has private data
      ansible.builtin.assert:
        that:
          - "['ActiveState=active', 'UnitFileState=enabled', 'Type=notify', 'NRestarts=0'] is subset(service.stdout_lines)"
          - service.stdout_lines[4:] == ['etcd', '/etc/systemd/system/etcd.service 600 root:root',
            '/var/lib/etcd 700 etcd:etcd', '/var/lib/etcd/member 700 etcd:etcd', cluster__etcd]
        fail_msg: "{{ service.stdout_lines }}"

    - name: Check the health of this node's member and of all members
      ansible.builtin.command: "{{ etcdctl }} --endpoints={{ item }} endpoint health -w json"
      loop: ["https://127.0.0.1:2379", "{{ all_endpoints }}"]
      register: health
      changed_when: false

    - name: Check that all members are healthy
      ansible.builtin.assert:
        that:
          - health.results[1].stdout | from_json | map(attribute='health') == [true, true, true]

    - name: List the members
      ansible.builtin.command: "{{ etcdctl }} --endpoints=https://127.0.0.1:2379 member list -w json"
      register: members
      changed_when: false

    - name: Check that every node is a voting member
      ansible.builtin.assert:
        that:
          - (members.stdout | from_json).members | map(attribute='name') | sort == groups.control_plane | sort
          - (members.stdout | from_json).members | selectattr('isLearner', 'defined') | length == 0
          - (members.stdout | from_json).members | map(attribute='clientURLs') | flatten | sort == servers | sort

    - name: Write a key on this node
      ansible.builtin.command: "{{ etcdctl }} --endpoints=https://127.0.0.1:2379 put from/{{ inventory_hostname }} hello"
      changed_when: true

    - name: Read the keys of all nodes
      ansible.builtin.command: "{{ etcdctl }} --endpoints=https://127.0.0.1:2379 get --prefix from/ --keys-only"
      register: read
      changed_when: false
      failed_when: read.stdout_lines | select | map('replace', 'from/', '') | sort != groups.control_plane | sort

    - name: Connect without a certificate, with one from another CA, and without TLS
      ansible.builtin.command: curl --silent --show-error --max-time 5 {{ item }}/health
      loop:
        - --cacert {{ pki }}/ca.crt https://127.0.0.1:2379
        - --cacert {{ pki }}/ca.crt https://{{ node_address }}:2379
        - --cacert {{ pki }}/ca.crt --cert {{ foreign }}.crt --key {{ foreign }}.key https://{{ node_address }}:2379
        - --cacert {{ pki }}/ca.crt --cert {{ foreign }}.crt --key {{ foreign }}.key https://{{ node_address }}:2380
        - --cacert {{ pki }}/ca.crt https://{{ node_address }}:2380
        - http://{{ node_address }}:2379
      vars:
        foreign: /etc/kubernetes/pki/apiserver-kubelet-client
      register: rejected
      changed_when: false
      failed_when: rejected.rc in [0, 7, 28]

    - name: List the addresses that etcd listens on
      ansible.builtin.shell: ss --no-header --listening --tcp --numeric --processes | awk '/etcd/ {print $4}'
      register: listening
      changed_when: false
      failed_when: >-
        listening.stdout_lines | sort != ['127.0.0.1:2379', '127.0.0.1:2381', node_address ~ ':2379', node_address ~ ':2380'] | sort

    - name: Read the metrics on the loopback address
      ansible.builtin.uri:
        url: http://127.0.0.1:2381/metrics
        return_content: true
      register: metrics
      failed_when: "'etcd_server_quota_backend_bytes 8.589934592e+09' not in metrics.content"

    - name: Kill etcd on one node
      ansible.builtin.command: systemctl kill --signal=KILL etcd
      changed_when: true
      run_once: true

    - name: Check that etcd restarts and has the same data as the other members
      ansible.builtin.command: "{{ etcdctl }} --endpoints={{ all_endpoints }} endpoint hashkv -w json"
      register: hashes
      changed_when: false
      run_once: true
      until: hashes.rc == 0 and hashes.stdout | from_json | map(attribute='HashKV.hash') | unique | length == 1
      retries: 50
      delay: 0.2

- name: Verify that bootstrap does not reconfigure a running etcd
  hosts: localhost
  vars:
    inventories: "{{ ansible_inventory_sources | map('regex_replace', '^', '--inventory=') | list }}"
    other: [--extra-vars, etcd_heartbeat_interval_ms=150, "{{ molecule_scenario_directory }}/converge.yml"]
  tasks:
    - name: Preview a changed setting
      ansible.builtin.command:
        argv: "{{ ['ansible-playbook', '--check', '--diff'] + inventories + other }}"
      register: shown
      changed_when: false
      failed_when: >-
        shown.rc != 0 or '+  --heartbeat-interval=150' not in shown.stdout or 'bootstrap would refuse' not in shown.stdout + shown.stderr

    - name: Check that bootstrap refuses the changed setting
      ansible.builtin.command:
        argv: "{{ ['ansible-playbook'] + inventories + other }}"
      register: refused
      changed_when: false
      failed_when: refused.rc != 2 or 'Nothing was changed' not in refused.stdout

- name: Verify that etcd was not changed
  hosts: control_plane
  become: true
  tasks:
    - name: Read the unit and the lock
      ansible.builtin.shell: |
        grep -c heartbeat-interval=100 /etc/systemd/system/etcd.service
        systemctl show etcd --property=ActiveState --value
        cat /run/cpkit/lock.json
        rm -f /run/cpkit/lock.json
      register: after
      changed_when: false
      failed_when: after.stdout_lines[:2] != ['1', 'active']
