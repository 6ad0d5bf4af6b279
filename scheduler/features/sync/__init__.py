"""Deploys projects from git branches (`dray sync`)."""
