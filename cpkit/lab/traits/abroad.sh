# A German locale that was never generated, and the time zone UTC+12:45.
# Common where ssh forwards a laptop's locale and hosts use local time.
cat >/etc/default/locale <<END
LANG=de_DE.UTF-8
LC_ALL=de_DE.UTF-8
END
mkdir -p /etc/systemd/system.conf.d
cat >/etc/systemd/system.conf.d/abroad.conf <<END
[Manager]
DefaultEnvironment=TZ=CHAST-12:45 LANG=de_DE.UTF-8
END
echo 'SetEnv TZ=CHAST-12:45 LANG=de_DE.UTF-8 LC_ALL=de_DE.UTF-8' >/etc/ssh/sshd_config.d/50-abroad.conf
