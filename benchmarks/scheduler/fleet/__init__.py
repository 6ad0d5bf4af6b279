"""Measures a cluster of up to 500 nodes on one machine; see `__main__`."""
