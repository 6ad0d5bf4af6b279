"""Defines the side effects that the TUI's pure core asks the app to perform after a key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from dray.cli.dashboard.core.changes import ClusterChange, Confirmation
    from dray.views import TaskTarget


@dataclass(frozen=True, slots=True)
class Quit:
    """Quit the TUI."""


@dataclass(frozen=True, slots=True)
class OpenShell:
    """Run a shell in a container, with the terminal to itself."""

    target: TaskTarget
    display_name: str


@dataclass(frozen=True, slots=True)
class RunDrayCommand:
    """Run a command of dray, with the terminal to itself."""

    arguments: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CopyToClipboard:
    """Put a text into the terminal's clipboard."""

    text: str
    description: str


@dataclass(frozen=True, slots=True)
class SaveToFile:
    """Write a text to a new file."""

    path: str
    text: str


@dataclass(frozen=True, slots=True)
class PreviewChange:
    """Ask the cluster what a change would do, then ask the user to confirm it."""

    change: ClusterChange


@dataclass(frozen=True, slots=True)
class ApplyChange:
    """Apply a change that the user has confirmed."""

    confirmation: Confirmation


Effect: TypeAlias = (
    Quit | OpenShell | RunDrayCommand | CopyToClipboard | SaveToFile | PreviewChange | ApplyChange
)
