---
- name: Stop the first release's timers and move their files aside
  cpkit_retire:
    units: "{{ retire__timers }}"
    paths: "{{ retire__timer_paths }}"
