# The default route uses a second interface, which has the same address on every host.
# Common in Vagrant with VirtualBox, and wherever each host has its own NAT network.
ip link add nat0 type bridge
ip address add 10.0.2.15/24 dev nat0
ip link set nat0 up
ip route replace default via 10.0.2.2 dev nat0
