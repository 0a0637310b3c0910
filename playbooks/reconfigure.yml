---
# Apply the inventory to a running control plane, one node at a time. Unlike `cpkit reconfigure`, this playbook does not
# show a plan, leave the etcd leader for last, or refuse changes that cannot be made in place.
- name: Resume interrupted changes
  ansible.builtin.import_playbook: steps/resume.yml

- name: Renew certificates that do not match the inventory
  ansible.builtin.import_playbook: rotate_certs.yml

- name: Install the files that need no restart
  ansible.builtin.import_playbook: steps/prepare.yml

- name: Update the load balancers
  ansible.builtin.import_playbook: steps/load_balancers.yml

- name: Update etcd
  ansible.builtin.import_playbook: steps/etcd.yml

- name: Update kube-apiserver
  ansible.builtin.import_playbook: steps/kube_apiserver.yml

- name: Update the controllers
  ansible.builtin.import_playbook: steps/controllers.yml

- name: Update the kubelets and node components
  ansible.builtin.import_playbook: steps/kubelets.yml

- name: Update add-ons, NetworkPolicy enforcement, and metrics, then release the cluster lock
  ansible.builtin.import_playbook: site.yml
