---
- name: Stop the legacy timers and move their files aside
  cpkit_retire:
    units: "{{ retire__timers }}"
    paths: "{{ retire__timer_paths }}"
