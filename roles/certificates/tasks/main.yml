---
- name: Renew certificates
  cpkit_certificates:
    authorities: "{{ certificates__signer.host_facts.files }}"
    held: "{{ host_facts.files }}"
    node: "{{ cluster__certificate_node }}"
    renew:
      everything: "{{ certificates_renew == 'all' }}"
      only: "{{ certificates_only }}"
      days: "{{ certificates_days | int }}"
      target: "{{ (certificates_target[inventory_hostname] | default({})) if certificates_target else none }}"
    signed: "{{ (certificates_signed[inventory_hostname] | default({})) if certificates_signed else none }}"
    keep: "{{ cluster__keep }}"
  register: certificates__renewed
  no_log: true
  failed_when: false

- name: Check that the certificates were installed
  ansible.builtin.assert:
    that: certificates__renewed.paths is defined
    fail_msg: "{{ certificates__renewed.msg | default('') }}"
    quiet: true

- name: Restart API clients whose certificates had expired
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: restarted
  register: certificates__restarted
  # An unfinished restore blocks the services from starting, and starts them itself later.
  failed_when: certificates__restarted is failed and 'Assertion failed' not in certificates__restarted.msg | default('')
  loop: "{{ certificates__renewed.expired + (cluster__network.units if 'kubelet' in certificates__renewed.expired else []) }}"

- name: Restart kubeadm controllers to load their certificates
  cpkit_static_pods:
    stranded: "{{ certificates__renewed.expired | length > 0 }}"
  when: cluster__layout.static_pods and inventory_hostname in groups['control_plane']
