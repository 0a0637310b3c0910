---
argument_specs:
  main:
    short_description: Run HAProxy in front of the API servers, and keepalived to move the VIP between load balancers
    options: &options
      load_balancer_interface:
        type: str
        default: ""
        description: Network interface for the VIP. If empty, cpkit uses the interface that has the node's address.
      load_balancer_vip_prefix:
        type: int
        default: 32
        description: Prefix length of the VIP.
      load_balancer_virtual_router_id:
        type: int
        default: 51
        description: VRRP virtual router ID.
      load_balancer_algorithm:
        type: str
        default: roundrobin
        choices: [roundrobin, leastconn, source]
        description: Algorithm that HAProxy uses to balance connections across API servers.
      load_balancer_idle_timeout_seconds:
        type: int
        default: 14400
        description: Seconds after which HAProxy closes an idle connection.
      load_balancer_max_connections:
        type: int
        default: 0
        description: Maximum number of concurrent HAProxy connections. With 0, HAProxy derives it from its resource limits.
      cluster_endpoint:
        type: str
        required: true
        description: API endpoint for all clients, as HOST or HOST:PORT. With load balancers, HOST is their virtual IP (VIP).
  authority:
    short_description: Update the CAs that HAProxy uses to verify the API servers
    options: *options
