# The hostname is fully qualified and resolves to 127.0.1.1.
# Common on hosts set up by the Debian or Ubuntu installer.
name=$(hostname)
printf '127.0.0.1 localhost\n127.0.1.1 %s.example.com %s\n::1 localhost ip6-localhost\n' "${name%%.*}" "${name%%.*}" >/etc/hosts
hostname "${name%%.*}.example.com"
