"""Pure ingress logic: the proxies' routes, the certificates that they need, and renewal times."""
