"""Generates dray's nftables table: load balancing, published ports and network isolation."""
