"""Runs existing stacks, applications and Swarm tools against dray."""
