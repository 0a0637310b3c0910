---
etcd_copy__unit: cpkit-read-etcd
etcd_copy__dir: /var/lib/cpkit/read-etcd
etcd_copy__uploaded: "{{ etcd_copy__dir }}.program"

# A service is stopped while its data is copied. A static Pod is paused instead, because the kubelet would restart it.
# kill is called as a shell builtin because the binary is not installed on every host.
etcd_copy__member:
  service:
    binary: /opt/cpkit/etcd/current/etcd
    pause: [systemctl stop etcd]
    resume: "{{ ['-systemctl start --no-block etcd'] if etcd_copy__service.stdout | default('') == 'activating' else [] }}"
  pod:
    binary: "{{ etcd_copy__uploaded }}"
    pause: "{{ [\"-sh -c 'kill -STOP %d'\" % etcd_copy_pid] if etcd_copy_pid else [] }}"
    resume: "{{ [\"-sh -c 'kill -CONT %d'\" % etcd_copy_pid] if etcd_copy_pid else [] }}"
etcd_copy__commands: "{{ etcd_copy__member['pod' if etcd_copy_binary else 'service'] }}"

etcd_copy__before:
  - "{{ etcd_copy__commands.pause }}"
  - rm -rf {{ etcd_copy__dir }}
  - mkdir --mode=700 {{ etcd_copy__dir }}
  - cp --archive --reflink=auto {{ (etcd_copy_data_dir ~ '/member') | cpkit_systemd_quote }} {{ etcd_copy__dir }}
  - "{{ [etcd_copy__wal] if etcd_copy_wal_dir else [] }}"
  - "{{ etcd_copy__commands.resume }}"
etcd_copy__wal: cp --archive --reflink=auto {{ (etcd_copy_wal_dir ~ '/.') | cpkit_systemd_quote }} {{ etcd_copy__dir }}/member/wal
etcd_copy__after:
  - rm -rf {{ etcd_copy__dir }} {{ etcd_copy__uploaded }}
  - "{{ etcd_copy__commands.resume }}"

# systemd-run does not expand specifiers, so a percent sign is not escaped as it is in a unit file.
etcd_copy__argv:
  - [systemd-run, "--unit={{ etcd_copy__unit }}", --service-type=notify, --collect, --quiet]
  - [--property=TimeoutStartSec=6h, --property=RuntimeMaxSec=6h]
  - "{{ ['--property=ExecStartPre='] | product(etcd_copy__before | flatten) | map('join') | map('replace', '%%', '%') }}"
  - "{{ ['--property=ExecStopPost='] | product(etcd_copy__after | flatten) | map('join') }}"
  - ["{{ etcd_copy__commands.binary }}", "--data-dir={{ etcd_copy__dir }}", "{{ etcd_copy_args }}"]
