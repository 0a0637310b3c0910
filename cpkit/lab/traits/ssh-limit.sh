# New SSH connections are rate-limited to six in 30 seconds.
# Common with `ufw limit ssh` and fail2ban.
nft -f - <<END
add table inet limit_ssh
add chain inet limit_ssh in { type filter hook input priority -10; }
add rule inet limit_ssh in tcp dport 22 ct state new limit rate over 12/minute burst 6 packets drop
END
