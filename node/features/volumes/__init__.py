"""Serves copies, backups and replication of the node's volumes."""
