"""Defines a git commit. Separate from `project`, so that listing tasks imports no spec."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GitCommit:
    """The git commit that a project's files come from.

    Attributes:
        id: The commit's full id: 40 or 64 lower-case hexadecimal digits.
        subject: The first line of the commit's message. The cluster cuts it to 200 bytes, and
            replaces characters that are not printable.
        has_changes: Whether the checkout had changed or untracked files; None: unknown.
    """

    id: str
    subject: str = ""
    has_changes: bool | None = None
