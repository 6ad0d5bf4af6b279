"""The node's features: each declares its loops, reports and relay handlers in `feature.py`."""
