# Debian 13 instead of 12, with HAProxy 3.0, keepalived 2.3, and a systemd that is five versions newer.
# Common on new hosts.
:
