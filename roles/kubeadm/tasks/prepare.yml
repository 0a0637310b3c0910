---
- name: Check whether kubeadm was installed from a package
  ansible.builtin.command:
    argv: "{{ item }}"
  loop:
    - [dpkg-query, --show, "--showformat=${db:Status-Status}", kubeadm]
    - [rpm, --query, kubeadm]
  register: kubeadm__package
  changed_when: false
  failed_when: false

- name: Download the new RPM packages # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: "{{ kubeadm__dnf + ['--refresh', '--downloadonly'] + kubeadm__rpms }}"
  register: kubeadm__fetched
  changed_when: false
  failed_when: false
  when: kubeadm__form == 'rpm'

- name: Check that the RPM packages were downloaded
  ansible.builtin.assert:
    that: kubeadm__fetched.rc == 0
    fail_msg: >-
      dnf cannot install Kubernetes {{ cluster__kubernetes }}: {{ kubeadm__fetched.stderr or kubeadm__fetched.msg }}. Each minor
      version has its own repository. Add it to /etc/yum.repos.d, and hold the packages with its `exclude` line, not with versionlock
    quiet: true
  when: kubeadm__form == 'rpm'

# The apt module needs python3-apt, which a host without Debian's own repositories cannot install.
- name: Update the APT package index # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: [apt-get, update, "--option=DPkg::Lock::Timeout=300"]
  changed_when: false
  when: kubeadm__form == 'deb'

- name: List the available kubeadm versions
  ansible.builtin.command:
    argv: [apt-cache, madison, kubeadm]
  register: kubeadm__offered
  changed_when: false
  when: kubeadm__form == 'deb'

- name: Check that the target version is available
  ansible.builtin.assert:
    that: "'| ' ~ cluster__kubernetes ~ '-' in kubeadm__offered.stdout"
    fail_msg: >-
      the node's package repositories have no kubeadm {{ cluster__kubernetes }}. Each minor version has its own repository. Add it
      to /etc/apt/sources.list.d
    quiet: true
  when: kubeadm__form == 'deb'

- name: Stage the new binaries next to the current ones
  cpkit_binaries:
    kubernetes: "{{ cluster__kubernetes }}"
    etcd: "{{ cluster__etcd }}"
    only: [kubeadm, kubelet, kubectl]
    select: []
  when: kubeadm__form == 'files'
