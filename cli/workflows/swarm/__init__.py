"""Migrates the services of a Docker Swarm to dray: `dray import swarm`."""
