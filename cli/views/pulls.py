"""Formats the results of `dray pull`, and the registry logins of a project."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.views import PullStatus

if TYPE_CHECKING:
    from dray.deploy.images.base_results import BaseImage
    from dray.views import PullResult, RegistryLogin

_DIGEST_DIGITS: Final = 12  # as Docker shows ids


@dataclass(frozen=True, slots=True)
class PullView:
    """What a pull has found for each service, and for the base images of builds, by service."""

    results: Sequence[PullResult]
    bases: Mapping[str, BaseImage] = field(default_factory=dict)

    def table(self) -> Table:
        """Return one row per service, and below it one for its base."""
        rows = []
        for result in self.results:
            rows.append(_format_row(result.service, result, result.current_digest))
            if base := self.bases.get(result.service):
                current = base.newest_digest if base.status is PullStatus.CURRENT else ""
                rows.append(_format_row(f"{result.service} (base)", base, current))
        columns = ("SERVICE", "IMAGE", "CURRENT", "NEWEST", "STATUS")
        return Table(columns, tuple(rows), has_notes_column=True, empty_text="no services")

    def to_json(self) -> object:
        """Return one object per service; its keys are stable across versions."""
        return [
            {
                "service": result.service,
                "image": result.image,
                "status": result.status.name.lower(),
                "current_digest": result.current_digest or None,
                "newest_digest": result.newest_digest or None,
                "reason": result.reason or None,
                **_describe_base(self.bases.get(result.service)),
            }
            for result in self.results
        ]


def _format_row(name: str, found: PullResult | BaseImage, current_digest: str) -> tuple[str, ...]:
    return (
        name,
        found.image.partition("@")[0],
        current_digest.partition(":")[2][:_DIGEST_DIGITS],
        found.newest_digest.partition(":")[2][:_DIGEST_DIGITS],
        ": ".join(filter(None, (found.status.name.lower(), found.reason))),
    )


def _describe_base(base: BaseImage | None) -> dict[str, object]:
    if base is None:
        return {}
    return {
        "base": {
            "image": base.image,
            "status": base.status.name.lower(),
            "newest_digest": base.newest_digest or None,
            "reason": base.reason or None,
        }
    }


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
