"""Operates the managed etcd on this host: settings, certificates, membership and backups."""
