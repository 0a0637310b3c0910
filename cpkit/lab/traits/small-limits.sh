# Services have low limits on open files and tasks and a short stop timeout, and the journal is not persistent.
# Common in minimized images.
mkdir -p /etc/systemd/system.conf.d /etc/systemd/journald.conf.d
cat >/etc/systemd/system.conf.d/small-limits.conf <<END
[Manager]
DefaultLimitNOFILE=1024:4096
DefaultTasksMax=100
DefaultTimeoutStopSec=10s
END
printf '[Journal]\nStorage=volatile\n' >/etc/systemd/journald.conf.d/zz-small-limits.conf
