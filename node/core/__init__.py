"""Pure logic that several parts of the node share: endpoint selection, volumes and ICMP."""
