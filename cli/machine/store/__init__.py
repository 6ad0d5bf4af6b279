"""The entry point of the etcd unit."""
