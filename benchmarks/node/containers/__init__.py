"""Benchmarks of a node beside `docker run`; see `__main__`."""
