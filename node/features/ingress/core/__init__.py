"""Pure ingress logic: generating Caddy's configuration and parsing its access log."""
