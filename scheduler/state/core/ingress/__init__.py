"""Derives routes and the state of their certificates, on which a service's state depends."""
