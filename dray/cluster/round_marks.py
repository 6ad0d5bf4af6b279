"""Marks a snapshot of files that was sent ahead of the database's snapshot of the same round.

If the node is lost between the two transfers, a failover finds by this mark that the round is
incomplete, and which snapshot of the files belongs to the database's replica.
"""

from __future__ import annotations

import hashlib


def make_round_mark(database_id: str, files_id: str) -> str:
    """Return a part of the new snapshot's id, given the replicas that the holder had before."""
    return "r" + hashlib.sha256(f"{database_id} {files_id}".encode()).hexdigest()[:12]
