"""Defines the side effects that the TUI's pure core asks the app to perform after a key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from dray.cli.ui.core.changes import Change, Confirmation
    from dray.views import TaskTarget

__all__ = ["ApplyChange", "Copy", "Effect", "PreviewChange", "Quit", "RunCommand", "Save", "Shell"]


@dataclass(frozen=True, slots=True)
class Quit:
    """Quit the TUI."""


@dataclass(frozen=True, slots=True)
class Shell:
    """Run a shell in a container, with the terminal to itself."""

    target: TaskTarget
    name: str


@dataclass(frozen=True, slots=True)
class RunCommand:
    """Run a command of dray, with the terminal to itself."""

    arguments: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Copy:
    """Put a text into the terminal's clipboard."""

    text: str
    what: str


@dataclass(frozen=True, slots=True)
class Save:
    """Write a text to a new file."""

    path: str
    text: str


@dataclass(frozen=True, slots=True)
class PreviewChange:
    """Ask the cluster what a change would do, then ask the user to confirm it."""

    change: Change


@dataclass(frozen=True, slots=True)
class ApplyChange:
    """Apply a change that the user has confirmed."""

    question: Confirmation


Effect: TypeAlias = Quit | Shell | RunCommand | Copy | Save | PreviewChange | ApplyChange
