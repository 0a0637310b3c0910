# IPv6 is disabled.
# Common after following a hardening guide or working around slow DNS lookups.
for interface in all default lo eth0; do
    echo 1 >"/proc/sys/net/ipv6/conf/$interface/disable_ipv6"
done
