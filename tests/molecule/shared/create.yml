---
- name: Create the hosts
  hosts: localhost
  vars:
    lab: "{{ molecule_yml.platforms[0] }}"
    cpkit: ["{{ ansible_playbook_python }}", -m, cpkit]
    sizes: ["--nodes", "{{ lab.nodes }}", "--balancers", "{{ lab.balancers }}", "--workers", "{{ lab.workers | default(0) }}"]
  tasks:
    - name: Create the lab
      ansible.builtin.command:
        argv: "{{ cpkit + ['lab', 'up', lab.name] + sizes }}"
      changed_when: true

    - name: Find the lab's inventory
      ansible.builtin.command:
        argv: ["{{ ansible_playbook_python }}", -c, "from cpkit.lab.layout import inventory_dir; print(inventory_dir('{{ lab.name }}'))"]
      register: inventory
      changed_when: false

    - name: Link the inventory for later steps
      ansible.builtin.file:
        path: "{{ molecule_ephemeral_directory }}/lab"
        src: "{{ inventory.stdout }}"
        state: link
