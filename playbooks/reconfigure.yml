---
# Change a running control plane to what the inventory asks for, one node at a time. Unlike cpkit reconfigure this shows no
# plan, does not change etcd's leader last, and does not refuse changes that are impossible in place.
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

- name: Update the kubelets and what they need
  ansible.builtin.import_playbook: steps/kubelets.yml

- name: Update the objects in the API, policies and metrics, and release the cluster's lock
  ansible.builtin.import_playbook: site.yml
