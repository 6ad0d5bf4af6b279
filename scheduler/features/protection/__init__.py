"""Protection defaults: backups, replicas and failover for data whose file sets no keys."""
