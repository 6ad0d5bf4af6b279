"""Measures dray and Docker Swarm on dozens of real hosts."""
