---
# That of a run which was killed goes on. A second one would take its half-replaced manifests for those to return to.
- name: Wait until no other kubeadm runs on the node
  ansible.builtin.command:
    argv: [pgrep, --exact, --euid=0, kubeadm]
  register: kubeadm__other
  until: kubeadm__other.rc != 0
  retries: "{{ 300 * cluster_timeout_scale }}"
  delay: 3
  changed_when: false
  failed_when: kubeadm__other.rc != 1

- name: Have the new programs at hand
  ansible.builtin.include_tasks: prepare.yml

- name: Install the packages # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: >-
      {{ ['apt-get', 'install', '--yes', '--allow-change-held-packages', '--option=DPkg::Lock::Timeout=300']
         + kubeadm__packages }}
  environment: {DEBIAN_FRONTEND: noninteractive}
  register: kubeadm__installed
  changed_when: "'0 upgraded, 0 newly installed' not in kubeadm__installed.stdout"
  when: kubeadm__form == 'deb'

# Otherwise the next update of the system would upgrade them, in any order.
- name: Hold them at that version
  ansible.builtin.dpkg_selections:
    name: "{{ item }}"
    selection: hold
  loop: "{{ kubeadm__programs }}"
  when: kubeadm__form == 'deb'

- name: Install the RPM packages # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: "{{ kubeadm__dnf + kubeadm__rpms }}"
  environment: {LC_ALL: C.UTF-8}
  register: kubeadm__installed
  changed_when: "'Nothing to do' not in kubeadm__installed.stdout"
  when: kubeadm__form == 'rpm'

- name: Find the programs that the node uses
  ansible.builtin.find:
    paths: "{{ kubeadm__folders }}"
    patterns: "{{ kubeadm__programs }}"
    file_type: any
  register: kubeadm__found
  when: kubeadm__form == 'files'

- name: Replace them
  ansible.builtin.copy:
    remote_src: true
    src: "/opt/cpkit/{{ item | basename }}/{{ cluster__kubernetes }}/{{ item | basename }}"
    dest: "{{ item }}"
    mode: "0755"
  loop: "{{ kubeadm__found.files | default([]) | map(attribute='path') }}"
  when: kubeadm__form == 'files'
