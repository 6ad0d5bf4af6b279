"""Connectivity tests between containers, nodes and the DNS server, for `dray node doctor`."""
