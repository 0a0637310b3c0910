# A hardened host: no SSH forwarding, a strict umask, and IP forwarding disabled.
# Common on hosts and images that follow the CIS Benchmark for Debian or a STIG.
cat >/etc/ssh/sshd_config.d/00-cis.conf <<END
DisableForwarding yes
PermitRootLogin no
MaxAuthTries 4
MaxStartups 10:30:60
LoginGraceTime 60
ClientAliveInterval 15
ClientAliveCountMax 3
END
sed -i 's/^UMASK.*/UMASK 027/' /etc/login.defs
for file in /etc/pam.d/common-session /etc/pam.d/common-session-noninteractive; do
    grep -q pam_umask "$file" || echo 'session optional pam_umask.so umask=027' >>"$file"
done
cat >/etc/sudoers.d/cis <<END
Defaults use_pty, umask=0027
Defaults logfile=/var/log/sudo.log
END
cat >/etc/sysctl.d/60-cis.conf <<END
net.ipv4.ip_forward = 0
net.ipv6.conf.all.forwarding = 0
net.ipv4.conf.all.rp_filter = 1
net.ipv4.conf.default.rp_filter = 1
net.ipv4.conf.all.send_redirects = 0
net.ipv4.conf.default.send_redirects = 0
net.ipv4.conf.all.accept_redirects = 0
net.ipv4.conf.default.accept_redirects = 0
END
mount -o remount,noexec,nosuid,nodev /tmp
