"""Manages users, join tokens, deploy keys, the cluster's CAs and the key of its secrets."""
