---
- name: Upload etcd to a node that has it only in an image
  when: etcd_copy_binary != ''
  block:
    - name: Create cpkit's state directory
      ansible.builtin.command:
        argv: [mkdir, --parents, "{{ etcd_copy__dir | dirname }}"]
        creates: "{{ etcd_copy__dir | dirname }}"

    - name: Upload etcd
      ansible.builtin.copy:
        src: "{{ etcd_copy_binary }}"
        dest: "{{ etcd_copy__uploaded }}"
        mode: "0755"

- name: Read the state of the etcd service
  ansible.builtin.command: systemctl show --value --property=ActiveState etcd # noqa: command-instead-of-module
  register: etcd_copy__service
  changed_when: false
  when: etcd_copy_binary == ''

- name: Refuse to stop a member that is serving
  ansible.builtin.fail:
    msg: etcd has started since the backup began
  when: etcd_copy__service.stdout | default('') in ['active', 'reloading']

# One transient unit pauses the member, copies its data, and resumes it. The unit also resumes the member and removes
# the copy when it fails or stops, so an interrupted run leaves nothing behind.
- name: Start etcd on a copy of the member's data
  ansible.builtin.command:
    argv: "{{ etcd_copy__argv | flatten }}"
    expand_argument_vars: false
  changed_when: true
