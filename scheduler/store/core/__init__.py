"""The store's data layer: key layout, record types, encoding and in-memory snapshots."""
