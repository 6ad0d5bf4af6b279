"""Defines what nodes and the leader both say about the verification of a backup."""

from __future__ import annotations

from typing import Final

CHECKSUMS_VERIFIED: Final = "it restores, and matches its checksums"
FAILED_START_KEY: Final = "failed_start"  # in an error: the backup was restored, but did not start
