---
- name: Start without an API server
  hosts: control_plane
  become: true
  tasks:
    - name: Stop the server from an earlier test run
      ansible.builtin.command: systemctl stop readyz
      register: stopped
      changed_when: stopped.rc == 0
      failed_when: stopped.rc not in [0, 5]

- name: Verify HAProxy
  hosts: load_balancer
  become: true
  tasks:
    - name: Read the state of the services and their files
      ansible.builtin.shell: |
        systemctl is-active haproxy keepalived
        systemctl is-enabled haproxy keepalived
        stat --format '%n %a %U:%G' /etc/haproxy/haproxy.cfg /etc/haproxy/kubernetes-ca.crt /etc/keepalived/keepalived.conf
        haproxy -c -q -f /etc/haproxy/haproxy.cfg && echo valid
      register: services
      changed_when: false

    - name: Check that the services are running and enabled, and that the configuration is valid
      ansible.builtin.assert:
        that: >-
          services.stdout_lines == ['active', 'active', 'enabled', 'enabled', '/etc/haproxy/haproxy.cfg 644 root:root',
          '/etc/haproxy/kubernetes-ca.crt 644 root:root', '/etc/keepalived/keepalived.conf 644 root:root', 'valid']
        fail_msg: "{{ services.stdout_lines }}"

    - name: Check that there are no private keys
      ansible.builtin.shell: grep -rl 'PRIVATE KEY' /etc/haproxy /etc/keepalived /etc/kubernetes
      register: keys
      changed_when: false
      failed_when: keys.stdout | length > 0

    - name: List the addresses that HAProxy listens on
      ansible.builtin.shell: ss --no-header --listening --tcp --numeric --processes | awk '/haproxy/ {print $4}'
      register: listening
      changed_when: false
      failed_when: listening.stdout_lines | unique | sort != ['0.0.0.0:6443', '127.0.0.1:8404']

    - name: Read HAProxy's pages without an API server
      ansible.builtin.uri:
        url: http://127.0.0.1:8404/{{ item.page }}
        status_code: "{{ item.status }}"
        return_content: true
      loop:
        - {page: alive, status: 200}
        - {page: monitor, status: 503}
        - {page: metrics, status: 200}
        - {page: stats;csv, status: 200}
      register: pages
      until: pages.status == item.status
      retries: 20
      delay: 0.2

    - name: Check that HAProxy reports the control-plane node as down
      ansible.builtin.assert:
        that: pages.results[3].content is search('kube-apiserver,' ~ groups.control_plane[0] ~ ',.*,DOWN')

- name: Start a server with a wrong certificate
  hosts: control_plane
  become: true
  tasks:
    - name: Serve /readyz with a certificate from another CA
      ansible.builtin.include_tasks: serve.yml
      vars: {certificate: etcd/server}

- name: Verify that this server gets no requests
  hosts: load_balancer
  become: true
  tasks:
    - name: Check that HAProxy rejects the certificate
      ansible.builtin.uri:
        url: http://127.0.0.1:8404/stats;csv
        return_content: true
      register: statistics
      until: statistics.content is search('kube-apiserver,' ~ groups.control_plane[0] ~ ',.*,DOWN,.*,L6RSP,')
      retries: 30
      delay: 0.2

- name: Start a server with the right certificate
  hosts: control_plane
  become: true
  tasks:
    - name: Serve /readyz as the API server would
      ansible.builtin.include_tasks: serve.yml
      vars: {certificate: apiserver}

- name: Verify that this server is reached through the VIP
  hosts: load_balancer
  become: true
  tasks:
    - name: Check that HAProxy reports the server as up
      ansible.builtin.uri:
        url: http://127.0.0.1:8404/monitor
      register: monitor
      until: monitor.status == 200
      retries: 30
      delay: 0.2

    - name: Connect through the VIP, and verify the certificate with the cluster CA
      ansible.builtin.command: >-
        curl --silent --fail --max-time 5 --cacert /etc/haproxy/kubernetes-ca.crt
        https://{{ cluster__endpoint_host }}:{{ cluster__endpoint_port }}/readyz
      register: answer
      changed_when: false
      failed_when: answer.stdout != 'ok'

- name: Verify the VIP
  hosts: load_balancer
  become: true
  any_errors_fatal: true
  tasks:
    - name: Check that the VIP moves when HAProxy stops
      ansible.builtin.include_tasks: move.yml
      vars: {broken_by: systemctl stop haproxy}

    - name: Check that the VIP moves back when keepalived is killed
      ansible.builtin.include_tasks: move.yml
      vars: {broken_by: systemctl kill --signal=KILL keepalived}
