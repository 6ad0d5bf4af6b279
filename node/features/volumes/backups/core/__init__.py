"""Makes the decisions of backups and their verification. Pure."""
