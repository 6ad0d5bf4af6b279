"""Defines API responses about jobs and their runs."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = ["Job", "ListJobsResponse", "Run", "RunOptions", "RunServiceResponse", "StopRunResponse"]


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Overrides for one run of a service; empty fields keep the service's values.

    Attributes:
        command: The command and its arguments.
        entrypoint: In place of the entry point. Without a `command` the service's has no effect.
        environment: Further variables as NAME=value.
        user: User that runs it.
        working_dir: Directory to run it in.
        without_dependencies: Start without waiting for the service's dependencies.
        name: A name of its own in DNS.
    """

    command: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    environment: tuple[str, ...] = ()
    user: str = ""
    working_dir: str = ""
    without_dependencies: bool = False
    name: str = ""


@dataclass(frozen=True, slots=True)
class RunServiceResponse:
    """The run that was created: the name of its temporary service, and its number."""

    header: ResponseHeader = NO_HEADER
    run: str = ""
    number: int = 0
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class StopRunResponse:
    """The run is being stopped."""

    header: ResponseHeader = NO_HEADER
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a job.

    Attributes:
        number: Its number; 0: it began when the job was applied.
        due_unix_s: The scheduled time that it ran for; 0: none.
        created_unix_s: When it was created.
        started_unix_s: When its first container started; 0: none has.
        ended_unix_s: When its last container ended; 0: it is in progress.
        exit_code: 0: all of it completed; else that of the first slot that failed. None: it is in
            progress.
        reason: Why it failed, or what it waits for; may be empty.
        nodes: Names of the nodes that it ran on; ids of those that are gone.
        by: Who asked for it; empty: unknown.
    """

    number: int = 0
    due_unix_s: float = 0.0
    created_unix_s: float = 0.0
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    exit_code: int | None = None
    reason: str = ""
    nodes: tuple[str, ...] = ()
    by: str = ""


@dataclass(frozen=True, slots=True)
class Job:
    """A job, and its runs.

    Attributes:
        project: The project.
        service: Its name.
        schedule: When it runs, as `ServiceExtensions` has it; empty: once when it is applied.
        timezone: Where the schedule is read; empty: UTC.
        next_unix_s: Its next scheduled time; 0: none.
        waits_unix_s: The scheduled time of a run that waits for the previous one; 0: none.
        skipped_unix_s: The last scheduled time that was skipped; 0: none.
        skipped_reason: Why it did not.
        runs: The last ones, newest first.
    """

    project: str
    service: str
    schedule: str = ""
    timezone: str = ""
    next_unix_s: float = 0.0
    waits_unix_s: float = 0.0
    skipped_unix_s: float = 0.0
    skipped_reason: str = ""
    runs: tuple[Run, ...] = ()


@dataclass(frozen=True, slots=True)
class ListJobsResponse:
    """Jobs by project and name, and services that were run by hand."""

    header: ResponseHeader = NO_HEADER
    jobs: tuple[Job, ...] = ()
    next_page_token: str = ""
