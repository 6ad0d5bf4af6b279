"""Names archived logs, and decides which of them a node keeps."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from dray.model import ServiceKey, SlotKey
from dray.names import TaskId, is_id, job_of_run

LOGS_MAX: Final = 10_000  # containers of one node
JOB_LOGS_KEPT: Final = 20  # the newest of each job have no age limit: it may run once a month
_SUFFIX: Final = ".zst"


@dataclass(frozen=True, slots=True)
class LogRetention:
    """How long a node keeps archived logs, and their compressed size in all."""

    age_max_s: float = 7 * 86_400.0
    bytes_max: int = 1024**3


@dataclass(frozen=True, slots=True)
class ArchivedLog:
    """The log of a removed container. Its file's name and status hold all of this.

    Attributes:
        revision: The service's revision; 0: unknown.
        is_job: Whether the task ran to completion.
        started_unix_ns: At or before its first line.
        ended_unix_ns: At or after its last line.
        gap_end_unix_ns: Lines before this time may be missing; 0: it is complete.
        removed_unix_s: When it was archived.
    """

    slot: SlotKey
    attempt: int
    task_id: TaskId
    revision: int = 0
    is_job: bool = False
    started_unix_ns: int = 0
    ended_unix_ns: int = 0
    gap_end_unix_ns: int = 0
    removed_unix_s: float = 0.0
    size_bytes: int = 0

    @property
    def file_name(self) -> str:
        """The name of its file."""
        slot = self.slot
        parts = (
            *(slot.project, slot.service, slot.slot, self.attempt, self.task_id, self.revision),
            *(int(self.is_job), self.started_unix_ns, self.ended_unix_ns, self.gap_end_unix_ns),
        )
        return "~".join(map(str, parts)) + _SUFFIX


def parse_file_name(name: str, removed_unix_s: float, size_bytes: int) -> ArchivedLog | None:
    """Return the log that a file holds; None: it is another file."""
    try:
        project, service, slot, attempt, task_id, *numbers = name.removesuffix(_SUFFIX).split("~")
        revision, is_job, started, ended, gap_end = map(int, numbers)
        key = SlotKey(project, service, int(slot))
        log = ArchivedLog(
            key,
            int(attempt),
            TaskId(task_id),
            revision,
            bool(is_job),
            started,
            ended,
            gap_end,
            removed_unix_s,
            size_bytes,
        )
    except ValueError:
        return None
    return log if is_id(task_id) and log.file_name == name else None


def get_owner(slot: SlotKey) -> ServiceKey:
    """Return the service of a slot; for a run, its job."""
    return ServiceKey(slot.project, job_of_run(slot.service) or slot.service)


def select_expired(
    logs: Iterable[ArchivedLog], retention: LogRetention, now_unix_s: float
) -> set[ArchivedLog]:
    """Return the logs to delete, so that the rest is within the limits."""
    expired, kept = set(), []
    job_counts: Counter[ServiceKey] = Counter()
    for log in sorted(logs, key=lambda log: log.removed_unix_s, reverse=True):
        job_counts[owner := get_owner(log.slot)] += log.is_job
        has_age_limit = not log.is_job or job_counts[owner] > JOB_LOGS_KEPT
        if has_age_limit and now_unix_s - log.removed_unix_s > retention.age_max_s:
            expired.add(log)
        else:
            kept.append(log)
    expired |= _select_excess(kept, lambda log: log.size_bytes, retention.bytes_max)
    return expired | _select_excess([log for log in kept if log not in expired], _count, LOGS_MAX)


def _count(_: ArchivedLog) -> int:
    return 1


def _select_excess(
    newest_first: list[ArchivedLog], weigh: Callable[[ArchivedLog], int], limit: int
) -> set[ArchivedLog]:
    """Take the oldest logs of the largest project's largest service, until the rest fits.

    So a noisy service cannot displace the logs of the others.
    """
    if (total := sum(map(weigh, newest_first))) <= limit:
        return set()
    logs: defaultdict[ServiceKey, list[ArchivedLog]] = defaultdict(list)
    by_project: Counter[str] = Counter()
    by_service: defaultdict[str, Counter[ServiceKey]] = defaultdict(Counter)
    for log in newest_first:
        logs[owner := get_owner(log.slot)].append(log)
        by_project[owner.project] += weigh(log)
        by_service[owner.project][owner] += weigh(log)
    excess = set()
    while total > limit:
        ((project, _),) = by_project.most_common(1)
        ((owner, _),) = by_service[project].most_common(1)
        excess.add(log := logs[owner].pop())
        total -= weigh(log)
        by_project[project] -= weigh(log)
        by_service[project][owner] -= weigh(log)
    return excess
