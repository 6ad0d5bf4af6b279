"""Converts `jobs:`, a draft section of the Compose Specification, into services.

A job accepts every key of a service. Its schedule trigger becomes `x-dray.schedule`; without a
trigger it runs only on request.
"""

from __future__ import annotations

from dray.compose.parse.tree import MarkedDict
from dray.compose.parse.yaml_text import Document
from dray.compose.schema.structure import check_section
from dray.compose.session import LoadSession
from dray.model import ONLY_BY_HAND

__all__ = ["mark_unscheduled_jobs_manual", "move_jobs_to_services"]

_X_DRAY_KEY = "x-dray"


def move_jobs_to_services(session: LoadSession, document: Document) -> None:
    """Move the jobs of a document to its services."""
    root, problems = document.root, session.problems
    if "jobs" not in root:
        return
    if not check_section(root, "jobs", problems):
        problems.prune_rejected(root)
    jobs, services = root.get("jobs"), root.get("services")
    if services is None:
        services = MarkedDict(root.get_mark("jobs"))
        root.put("services", services, root.get_mark("jobs"), root.key_mark("jobs"))
    for name in (
        list(jobs) if isinstance(jobs, MarkedDict) and isinstance(services, MarkedDict) else ()
    ):
        if name in services:
            message = "is also the name of a service"
            problems.add(jobs.key_mark(name), ("jobs", name), message, "rename one of them")
            continue
        services.copy_entry(name, jobs)
        session.job_names.add(name)
        _convert_triggers_to_schedule(session, services[name], name)
    root.drop("jobs")
    document.reset_paths += [
        ("services", *path[1:]) for path in document.reset_paths if path[:1] == ("jobs",)
    ]


def _convert_triggers_to_schedule(session: LoadSession, job: MarkedDict, name: str) -> None:
    triggers = job.get("triggers")
    if isinstance(triggers, MarkedDict):
        if triggers.get("manual") in (False, "false"):
            message = "is not supported: any user who can deploy the project can run it"
            path = ("jobs", name, "triggers", "manual")
            session.problems.add(triggers.get_mark("manual"), path, message, "remove it")
        if triggers.get("schedule"):
            extensions = job.get(_X_DRAY_KEY)
            if extensions is None:
                extensions = MarkedDict(job.get_mark("triggers"))
                job.put(_X_DRAY_KEY, extensions, job.get_mark("triggers"), job.key_mark("triggers"))
            if isinstance(extensions, MarkedDict) and "schedule" in extensions:
                path, mark = ("jobs", name, "triggers", "schedule"), triggers.get_mark("schedule")
                message = "conflicts with x-dray.schedule, which also sets the time"
                session.problems.add(mark, path, message, "remove one of them")
            elif isinstance(extensions, MarkedDict):
                extensions.copy_entry("schedule", triggers)
    job.drop("triggers")


def mark_unscheduled_jobs_manual(session: LoadSession, tree: MarkedDict) -> None:
    """Mark the jobs that have no trigger in any file as manual."""
    services = tree.get("services")
    if not isinstance(services, MarkedDict):
        return
    for name in session.job_names:
        job = services.get(name)
        if not isinstance(job, MarkedDict):
            continue
        extensions = job.get(_X_DRAY_KEY)
        if extensions is None:
            extensions = MarkedDict(job.mark)
            job.put(_X_DRAY_KEY, extensions, job.mark)
        if isinstance(extensions, MarkedDict) and "schedule" not in extensions:
            extensions.put("schedule", ONLY_BY_HAND, job.mark)
