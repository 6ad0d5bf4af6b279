"""Configures the node's ingress proxy (Caddy) and collects its request metrics."""
