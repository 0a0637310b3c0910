# The firewall drops forwarded packets, which includes Pod traffic.
# Common with ufw, firewalld and Docker.
nft -f - <<END
add table ip filter
add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }
END
