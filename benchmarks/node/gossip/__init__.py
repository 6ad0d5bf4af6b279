"""Benchmarks of gossip, beside Serf in network namespaces and alone in simulation."""
