"""Holds the Compose flags of commands, and the checks and export of `dray config`."""
