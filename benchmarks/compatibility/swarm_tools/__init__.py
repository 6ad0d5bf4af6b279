"""Runs the tools of Docker Swarm's users against a Swarm and against dray."""
