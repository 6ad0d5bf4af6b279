"""Measures deployments, updates and failover on clusters of lab hosts."""
