---
- name: Verify the PKI
  hosts: control_plane
  become: true
  vars:
    pki: /etc/kubernetes/pki
    leaves:
      - {name: apiserver, ca: ca, purpose: sslserver}
      - {name: apiserver-kubelet-client, ca: ca, purpose: sslclient}
      - {name: apiserver-etcd-client, ca: etcd/ca, purpose: sslclient}
      - {name: front-proxy-client, ca: front-proxy-ca, purpose: sslclient}
      - {name: healthcheck-client, ca: ca, purpose: sslclient}
      - {name: controller-manager, ca: ca, purpose: sslclient}
      - {name: scheduler, ca: ca, purpose: sslclient}
      - {name: etcd/server, ca: etcd/ca, purpose: sslserver}
      - {name: etcd/server, ca: etcd/ca, purpose: sslclient}
      - {name: etcd/peer, ca: etcd/ca, purpose: sslserver}
      - {name: etcd/peer, ca: etcd/ca, purpose: sslclient}
      - {name: etcd/healthcheck-client, ca: etcd/ca, purpose: sslclient}
      - {name: kubelet, ca: ca, purpose: sslserver}
      - {name: kubelet, ca: ca, purpose: sslclient}
  tasks:
    - name: List the installed files
      ansible.builtin.command: find /etc/kubernetes -printf '%P %m %u:%g\n'
      register: installed
      changed_when: false

    - name: Check the exact set of files, with their modes and owners
      ansible.builtin.assert:
        that: difference | length == 0
        fail_msg: "{{ difference }}"
      vars:
        layout: "{{ lookup('ansible.builtin.file', 'layout.txt').splitlines() }}"
        difference: "{{ installed.stdout_lines | map('trim') | symmetric_difference(layout) }}"

    - name: Verify each leaf's chain and purpose
      ansible.builtin.command: >-
        openssl verify -x509_strict -purpose {{ item.purpose }} -CAfile {{ pki }}/{{ item.ca }}.crt {{ pki }}/{{ item.name }}.crt
      loop: "{{ leaves }}"
      loop_control:
        label: "{{ item.name }} {{ item.purpose }}"
      changed_when: false

    - name: Compare each certificate's public key with that of its private key
      ansible.builtin.shell: |
        set -e
        for name in ca etcd/ca front-proxy-ca {{ leaves | map(attribute='name') | unique | join(' ') }}; do
          test "$(openssl x509 -in $name.crt -noout -pubkey)" = "$(openssl pkey -in $name.key -pubout)"
          openssl x509 -in $name.crt -noout -checkend 86400 > /dev/null
        done
        test "$(openssl pkey -in sa.key -pubout)" = "$(cat sa.pub)"
      args:
        chdir: "{{ pki }}"
      changed_when: false

    - name: Check the names in the API server's certificate
      ansible.builtin.command: openssl x509 -in {{ pki }}/apiserver.crt -noout -{{ item }}
      loop:
        - checkip {{ node_address }}
        - checkip {{ cluster__service_address }}
        - checkip {{ cluster__endpoint_host }}
        - checkhost {{ inventory_hostname }}
        - checkhost kubernetes.default.svc
      register: names
      changed_when: false
      failed_when: "'does NOT match' in names.stdout"

    - name: Hash the private keys
      ansible.builtin.shell: find {{ pki }} -name '*.key' -printf '%P\n' | sort | xargs sha256sum
      args:
        chdir: "{{ pki }}"
      register: keys
      changed_when: false

    - name: Check that nodes share only the CA keys
      ansible.builtin.assert:
        that:
          - shared | map('regex_replace', '^.* ', '') | sort == ['ca.key', 'etcd/ca.key', 'front-proxy-ca.key', 'sa.key']
          - keys_by_node | flatten | unique | length == 4 + 3 * 10
      vars:
        keys_by_node: "{{ groups.control_plane | map('extract', hostvars, 'keys') | map(attribute='stdout_lines') | list }}"
        shared: "{{ keys_by_node[0] | intersect(keys_by_node[1]) | intersect(keys_by_node[2]) }}"
      run_once: true

    - name: Read the PKI with kubeadm
      ansible.builtin.command: /opt/cpkit/kubeadm/current/kubeadm certs check-expiration --cert-dir {{ pki }} --output json
      register: kubeadm
      changed_when: false

    - name: Check that kubeadm finds all certificates, and that they are valid for a year
      ansible.builtin.assert:
        that:
          - report.certificateAuthorities | map(attribute='name') | sort == ['ca', 'etcd-ca', 'front-proxy-ca']
          - present | map(attribute='name') | sort == ['admin.conf', 'apiserver', 'apiserver-etcd-client', 'apiserver-kubelet-client',
            'etcd-healthcheck-client', 'etcd-peer', 'etcd-server', 'front-proxy-client']
          - present | map(attribute='residualTime') | min > 364 * 86400
        fail_msg: "{{ report | to_json }}"
      vars:
        report: "{{ kubeadm.stdout | from_json }}"
        present: "{{ report.certificates | rejectattr('missing') | list }}"

    - name: Find files that must not be left behind
      ansible.builtin.shell: |
        grep -rl system:masters /etc/kubernetes /opt/cpkit/verified.json
        find /etc/kubernetes /tmp /root /home -name '*super-admin*' -o -path '*/.ansible/tmp/*/*' -name '*.py'
        ls /run/cpkit/lock.json
      register: left
      changed_when: false
      failed_when: left.stdout | length > 0
