"""Shows the protection defaults, the data that they cover, and what a change of them costs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.data.retention import describe_retention, format_retention, read_default_retention
from dray.model import ONLY_BY_HAND
from dray.model.retention import resolve_retention
from dray.units import format_duration, format_size
from dray.views.text import join_truncated, pluralize

if TYPE_CHECKING:
    from dray.views import (
        DataProtection,
        GetProtectionResponse,
        ProtectionChange,
        ProtectionDefaults,
    )

_NAMES_SHOWN_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class ProtectionView:
    """The defaults and all data, as they are or would be after a change.

    Attributes:
        projects: Those that were asked for; empty: all.
        sizes_bytes: The measured volumes, by node and Docker's name.
        discarded_files: The warnings about files in the containers that conversions replace.
    """

    reply: GetProtectionResponse
    projects: Sequence[str]
    sizes_bytes: Mapping[tuple[str, str], int]
    change: ProtectionChange | None = None
    discarded_files: Sequence[str] = ()

    def table(self) -> Table:
        """Return one row per volume or host directory."""
        rows = tuple(
            (
                f"{data.project}/{data.volume}",
                data.node or "-",
                str(data.copies),
                _format_loss(data.volume_loss_max_s),
                data.backup_target or "none",
                "; ".join(data.gaps),
            )
            for data in self.reply.data
        )
        columns = ("DATA", "NODE", "COPIES", "VOLUME LOSS", "BACKUP", "NOTES")
        return Table(columns, rows, has_notes_column=True)

    def list_notes(self) -> Iterator[str]:
        """Yield the lines below the table."""
        if self.reply.omitted:
            yield f"{self.reply.omitted} more are not listed or counted: choose projects with -p"
        shown = [
            defaults
            for defaults in self.reply.defaults
            if not self.projects or defaults.project in ("", *self.projects)
        ]
        for defaults in shown:
            owner = f"project {defaults.project}" if defaults.project else "the cluster"
            yield f"Defaults of {owner}: {_format_flags(defaults)}"
        if not shown:
            yield "There are no defaults: only the keys in Compose files protect data."
        with_data = {data.project for data in self.reply.data}
        if unknown := [project for project in self.projects if project not in with_data]:
            yield f"No data is mounted in: {join_truncated(unknown, _NAMES_SHOWN_MAX)}"
        if self.change is not None:
            changed = [data for data in self.reply.data if data.is_changed or data.needs_conversion]
            yield from self._list_copy_costs(changed, self.change.values)
            yield from _describe_host_paths(changed)
            yield from self._list_backup_costs(changed)

    def _list_copy_costs(
        self, changed: Sequence[DataProtection], values: ProtectionDefaults
    ) -> Iterator[str]:
        """Yield the costs of replicas, also those that only later projects or nodes will bring."""
        if paused := sorted({service for data in changed for service in data.paused_services}):
            yield (
                f"Pauses: {join_truncated(paused, _NAMES_SHOWN_MAX)}. Each stops once. Volumes "
                "that get replicas are copied beforehand, and only their last changes during the "
                "pause. One project is converted at a time."
            )
        else:
            yield "Pauses: no container is stopped now."
        yield from (f"Files: {warning}" for warning in self.discarded_files)
        needs = []
        if converted := [data for data in changed if data.needs_conversion]:
            needs.append(f"{self._format_size(converted)} on the volumes' nodes during the copy")
        if replicas := [data for data in changed for _ in range(data.copies - 1)]:
            needs.append(f"{self._format_size(replicas)} for replicas on other nodes")
        if needs:
            yield f"Disk space: {', and '.join(needs)}."
        if (values.copies or 1) > 1 or any(data.copies > 1 for data in converted):
            yield "Commits: a database on a replicated volume commits about half as fast."
        losses_s = (values.volume_loss_max_s or 0.0, *(data.volume_loss_max_s for data in changed))
        if loss_s := max(loss_s for loss_s in losses_s if loss_s < math.inf):
            yield (
                "Failover: when a node is lost, its services restart on a replica without asking, "
                f"and up to {format_duration(loss_s)} of acknowledged writes are lost."
            )

    def _list_backup_costs(self, changed: Sequence[DataProtection]) -> Iterator[str]:
        if saved := [data for data in changed if data.backup_target]:
            is_scheduled = any(data.backup_schedule != ONLY_BY_HAND for data in saved)
            when = "now and then by the schedule" if is_scheduled else "only by hand"
            kept = {
                describe_retention(resolve_retention(data.backup_keep, data.backup_keep_tiers))
                for data in saved
            }
            yield (
                f"Backups: {self._format_size(saved)}, {when}. A backup "
                "may need that space on its node too, and freeze the writers for up to 10 s. Kept "
                f"of the scheduled ones: {join_truncated(sorted(kept), _NAMES_SHOWN_MAX)}."
            )

    def _find_size_bytes(self, data: DataProtection) -> int | None:
        return self.sizes_bytes.get((data.node, data.name))

    def _format_size(self, items: Iterable[DataProtection]) -> str:
        sizes_bytes = [self._find_size_bytes(data) for data in items]
        text = format_size(sum(filter(None, sizes_bytes)))
        unknown = sizes_bytes.count(None)
        return f"{text} plus {pluralize(unknown, 'unmeasured item')}" if unknown else text

    def to_json(self) -> object:
        """Return an object; `volume_loss_max_s` is null where any loss is accepted."""
        data = [
            asdict(item)
            | {
                "volume_loss_max_s": None
                if math.isinf(item.volume_loss_max_s)
                else item.volume_loss_max_s,
                "paused_services": list(item.paused_services),
                "gaps": list(item.gaps),
                "unaccepted_gaps": list(item.unaccepted_gaps),
                "size_bytes": self._find_size_bytes(item),
            }
            for item in self.reply.data
        ]
        defaults = [asdict(item) for item in self.reply.defaults]
        counts = {"omitted": self.reply.omitted, "unprotected_count": self.reply.unprotected_count}
        return {"defaults": defaults, "data": data, **counts}


def _describe_host_paths(changed: Sequence[DataProtection]) -> Iterator[str]:
    """Yield what replication means for the directories and files that servers already have."""
    affected = [data for data in changed if data.host_path and data.copies > 1]
    names = {data: f"{data.host_path} on {data.node}" for data in affected}
    if live := [names[data] for data in affected if data.is_host_path_live]:
        yield (
            f"Server paths: {', '.join(live)}. Each stays current while its data is on that "
            "node: dray mounts the volume there, and keeps the old files beside the checkout, in "
            "NAME.dray-old-DATE. After a move or a failover the path is retired, so jobs on that "
            "server must follow."
        )
    if copied := [names[data] for data in affected if not data.is_host_path_live]:
        yield (
            f"Server paths that will not show what containers write: {', '.join(copied)}. "
            "Read the current data with `dray volume cp`."
        )


def _format_loss(loss_s: float) -> str:
    if math.isinf(loss_s):
        return "accept"
    return format_duration(loss_s) if loss_s else "wait"


def _format_flags(defaults: ProtectionDefaults) -> str:
    """Return defaults as the flags that set them."""
    loss_s, schedule = defaults.volume_loss_max_s, defaults.backup_schedule
    retention = read_default_retention(defaults)
    values = {
        "--copies": defaults.copies,
        "--volume-loss": None if loss_s is None else _format_loss(loss_s),
        "--backup-to": defaults.backup_target or None,
        "--backup-schedule": schedule and f"'{schedule}'",
        "--backup-keep": retention and format_retention(retention),
    }
    flags = [f"{flag} {value}" for flag, value in values.items() if value is not None]
    return " ".join([*flags, "--no-backup"] if defaults.backup_target == "" else flags)
