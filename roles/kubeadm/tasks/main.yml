---
# kubeadm keeps running if cpkit is killed. A second kubeadm would save the half-replaced manifests as its rollback state.
- name: Wait for other kubeadm processes to exit
  ansible.builtin.command:
    argv: [pgrep, --exact, --euid=0, kubeadm]
  register: kubeadm__other
  until: kubeadm__other.rc != 0
  retries: "{{ 300 * cluster_timeout_scale }}"
  delay: 3
  changed_when: false
  failed_when: kubeadm__other.rc != 1

- name: Stage the new binaries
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

# Otherwise the next system update would upgrade them in an arbitrary order.
- name: Hold the packages at the new version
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

- name: Find the installed binaries
  ansible.builtin.find:
    paths: "{{ kubeadm__directories }}"
    patterns: "{{ kubeadm__programs }}"
    file_type: any
  register: kubeadm__found
  when: kubeadm__form == 'files'

- name: Replace the installed binaries
  ansible.builtin.copy:
    remote_src: true
    src: "/opt/cpkit/{{ item | basename }}/{{ cluster__kubernetes }}/{{ item | basename }}"
    dest: "{{ item }}"
    mode: "0755"
  loop: "{{ kubeadm__found.files | default([]) | map(attribute='path') }}"
  when: kubeadm__form == 'files'
