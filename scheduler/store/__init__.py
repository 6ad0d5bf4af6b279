"""The control plane's persistent store: the `Store` interface, on etcd or in memory."""
