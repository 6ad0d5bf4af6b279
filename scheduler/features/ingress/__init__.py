"""The leader's part of ingress: obtains TLS certificates and sends routes to the proxies."""
