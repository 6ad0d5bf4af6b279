"""Holds the pure logic that views, workflows and dashboards share."""
