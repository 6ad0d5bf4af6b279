"""Follows the logs of services and the output of jobs."""
