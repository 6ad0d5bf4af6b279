"""Calls the DNS providers. Only the worker process imports these modules."""
