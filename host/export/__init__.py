"""Hands the volumes that stay after `dray leave` over to Docker Compose."""
