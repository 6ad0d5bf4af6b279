"""The node's DNS server: service discovery from gossip state, and forwarding of other names."""
