"""Deploys Compose files from this computer: the steps that `dray up` and `client.up` share."""
