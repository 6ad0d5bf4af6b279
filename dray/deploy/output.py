"""Defines where a deployment writes its progress and warnings."""

from __future__ import annotations

from typing import Protocol, TextIO

__all__ = ["DeployOutput"]


class DeployOutput(Protocol):
    """The receiver of a deployment's messages."""

    @property
    def err(self) -> TextIO:
        """The stream for progress and the output of builds."""
        ...

    @property
    def is_color(self) -> bool:
        """Whether a terminal gets colours."""
        ...

    def warn(self, text: str) -> None:
        """Report a warning or a note."""
        ...
