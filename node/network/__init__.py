"""The node's overlay network: IP addresses, the VXLAN tunnel, isolation and load balancing."""
