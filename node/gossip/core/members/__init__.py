"""SWIM membership and failure detection: the member list, probes and suspicions."""
