"""Pure logic that several parts of the node share: endpoint selection, ICMP and TCP draining."""
