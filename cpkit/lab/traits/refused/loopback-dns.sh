# The only DNS server is on the loopback address, which Pods cannot reach.
# Common with dnsmasq and unbound.
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
