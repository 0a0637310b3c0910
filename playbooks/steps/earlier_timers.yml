---
# The operator or a cron job must replace these timers. Otherwise nothing renews certificates or takes backups.
- name: Remove the timers that cpkit's first release installed
  hosts: control_plane
  become: true
  any_errors_fatal: true
  roles:
    - lock
  tasks:
    - name: Stop the timers and move their files aside
      ansible.builtin.import_role:
        name: retire
        tasks_from: timers
