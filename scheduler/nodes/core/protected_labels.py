"""Decides which label keys nodes may not give themselves: labels attract tasks and secrets."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from dray.model import ClusterRecord

__all__ = ["is_label_protected", "protect_labels"]

_PATTERNS_MAX: Final = 256


def is_label_protected(cluster: ClusterRecord, key: str) -> bool:
    """Return whether only users may set a label."""
    return any(fnmatchcase(key, pattern) for pattern in cluster.protected_labels)


def protect_labels(cluster: ClusterRecord, patterns: Iterable[str]) -> ClusterRecord:
    """Add keys or patterns to the protected ones. Past the limit, all keys are protected."""
    merged = sorted({*cluster.protected_labels, *patterns})
    return replace(cluster, protected_labels=("*",) if len(merged) > _PATTERNS_MAX else (*merged,))
