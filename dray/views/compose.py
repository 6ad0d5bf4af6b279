"""Defines the files and the response of `ApplyCompose`."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.projects import PendingExplanation, PlannedAction, ServiceChange

__all__ = ["ApplyComposeResponse", "ProjectFile"]


@dataclass(frozen=True, slots=True)
class ProjectFile:
    """A Compose file, or a file that one refers to.

    Mode and owner matter only for a bind-mounted file. None keeps those of its deployed copy; a new
    copy is then world-readable and belongs to root.

    Attributes:
        path: Relative, with "/" between directories and without "..".
        content: Its bytes.
        mode: Its permission bits.
        uid: Its owner.
        gid: Its group.
    """

    path: str = ""
    content: bytes = field(default=b"", repr=False)
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None


@dataclass(frozen=True, slots=True)
class ApplyComposeResponse:
    """An `ApplyProjectResponse`, with the name of the `project` that the files define."""

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    actions: tuple[PlannedAction, ...] = ()
    unplaced: tuple[PendingExplanation, ...] = ()
    is_repeated: bool = False
    project: str = ""
