# Logging in prints a legal banner and a greeting from the shell's startup files, even without a terminal.
# Common where an administrator edited .bashrc or a security policy requires a banner.
echo 'Authorised use only. Everything you do here is recorded.' >/etc/issue.net
echo 'Banner /etc/issue.net' >/etc/ssh/sshd_config.d/50-banner.conf
for home in /root /home/admin; do
    grep -q Welcome "$home/.bashrc" || sed -i '1i echo "Welcome to $(hostname)! {disk: 41% used}"' "$home/.bashrc"
done
