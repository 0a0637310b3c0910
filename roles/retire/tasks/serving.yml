---
- name: Stop the controllers and gracefully stop the API server
  cpkit_retire:
    units: "{{ retire__serving }}"
