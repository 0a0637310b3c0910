# Control-plane nodes cannot reach the endpoint, because the load balancer does not support hairpin traffic.
# Common with cloud load balancers that preserve the client's address.
case $(hostname) in cp*)
    nft -f - <<END
add table ip endpoint
add chain ip endpoint out { type filter hook output priority 0; }
add rule ip endpoint out ip daddr $(ip -4 -o address show dev eth0 | sed 's/.* inet \([0-9.]*\)\.[0-9]*\/.*/\1/').100 drop
END
esac
