"""Translates between dray's objects and the JSON of Docker's API, without any I/O."""
