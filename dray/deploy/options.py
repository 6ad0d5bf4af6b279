"""Defines the options that decide what a deployment applies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dray.errors import UsageError

__all__ = ["DeployOptions"]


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
    timeout_s: float = 300.0

    def __post_init__(self) -> None:
        """Refuse options that contradict each other."""
        if self.services and self.remove_orphans:
            raise UsageError(
                "--remove-orphans needs the whole file: name no services",
                hint="use only one of the two",
            )
        if self.pull not in ("", "always", "missing"):
            raise UsageError(f"pull is `always` or `missing`, not `{self.pull}`")
        if not self.timeout_s >= 0:
            raise UsageError(f"the timeout cannot be {self.timeout_s}")
