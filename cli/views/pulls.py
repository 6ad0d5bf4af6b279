"""Formats the results of `dray pull`, and the registry logins of a project."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp

if TYPE_CHECKING:
    from dray.deploy.images.pull_results import PullResult
    from dray.views import RegistryLogin

_DIGEST_DIGITS: Final = 12  # as Docker shows ids


@dataclass(frozen=True, slots=True)
class PullView:
    """What a pull has found for each service."""

    results: Sequence[PullResult]

    def table(self) -> Table:
        """Return one row per service."""
        rows = tuple(
            (
                result.service,
                result.image.partition("@")[0],
                result.current_digest.partition(":")[2][:_DIGEST_DIGITS],
                result.newest_digest.partition(":")[2][:_DIGEST_DIGITS],
                ": ".join(filter(None, (result.status.value, result.reason))),
            )
            for result in self.results
        )
        columns = ("SERVICE", "IMAGE", "CURRENT", "NEWEST", "STATUS")
        return Table(columns, rows, has_notes_column=True, empty_text="no services")

    def to_json(self) -> object:
        """Return one object per service; its keys are stable across versions."""
        return [
            {
                "service": result.service,
                "image": result.image,
                "status": result.status.value,
                "current_digest": result.current_digest or None,
                "newest_digest": result.newest_digest or None,
                "reason": result.reason or None,
            }
            for result in self.results
        ]


@dataclass(frozen=True, slots=True)
class LoginsView:
    """The registry logins of a project; `now_s` is the wall clock."""

    project: str
    logins: Sequence[RegistryLogin]
    now_s: float

    def table(self) -> Table:
        """Return one row per registry."""
        rows = tuple(
            (self.project, login.registry, format_age(login.stored_unix_s, self.now_s))
            for login in self.logins
        )
        return Table(("PROJECT", "REGISTRY", "AGE"), rows, empty_text="no stored logins")

    def to_json(self) -> object:
        """Return one object per registry; its keys are stable across versions."""
        return [
            {
                "project": self.project,
                "registry": login.registry,
                "stored": format_timestamp(login.stored_unix_s) or None,
            }
            for login in self.logins
        ]
