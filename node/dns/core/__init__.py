"""Pure DNS logic: the wire format, the cluster's zone, name resolution and caches."""
