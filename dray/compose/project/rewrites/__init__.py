"""Says in other terms what a cluster does differently from one engine."""
