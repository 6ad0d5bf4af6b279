"""Decides where replicas go, who witnesses a write lease, and when a replica takes over."""
