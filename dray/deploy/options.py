"""Defines what the caller of a deployment supplies: its options, and a receiver of messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TextIO

from dray.errors import UsageError

DEFAULT_TIMEOUT_S = 300.0


@dataclass(frozen=True, slots=True)
class ExistingDirectory:
    """The project directory of a Compose project on a node, whose data a deployment takes over."""

    node: str
    path: str


@dataclass(frozen=True, slots=True)
class DeployOptions:
    """The flags of `dray up` that decide what is applied; `client.up` describes them."""

    services: Sequence[str] = ()
    no_deps: bool = False
    scale: Mapping[str, int] = field(default_factory=dict)
    build: bool = False
    no_build: bool = False
    pull: str = ""
    dry_run: bool = False
    remove_orphans: bool = False
    force_recreate: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S
    recreate_deps: bool = False
    no_recreate: bool = False
    quiet_build: bool = False
    stop_grace_s: float | None = None
    send_data: bool = False
    all_notices: bool = False
    existing_directory: ExistingDirectory | None = None
    overwrite: Sequence[str] = ()
    places: Mapping[str, str] = field(default_factory=dict)
    no_compare: bool = False
    no_start: bool = False
    images_from: str = ""
    yes: bool = False

    def __post_init__(self) -> None:
        """Refuse options that contradict each other."""
        if self.no_recreate and (self.force_recreate or self.recreate_deps):
            raise UsageError(
                "--no-recreate cannot be combined with --force-recreate or --always-recreate-deps"
            )
        if self.images_from and self.build:
            raise UsageError("--images-from cannot be combined with --build")
        if self.pull not in ("", "always", "missing", "never"):
            raise UsageError(f"pull is `always`, `missing` or `never`, not `{self.pull}`")
        if not self.timeout_s >= 0:
            raise UsageError(f"the timeout cannot be {self.timeout_s}")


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
