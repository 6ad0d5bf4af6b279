"""Backs up the cluster state daily on each manager with managed etcd."""
