"""Adapters for Linux networking: netlink, nftables, iptables, conntrack and iproute2."""
