"""Converts `jobs:`, a draft section of the Compose Specification, into services.

A job accepts every key of a service. Its schedule trigger becomes `x-dray.schedule`; without a
trigger it runs only on request.
"""

from __future__ import annotations

from dray.compose.parse.tree import Map
from dray.compose.parse.yaml_text import Document
from dray.compose.schema.structure import check_section
from dray.compose.session import Session
from dray.model import ONLY_BY_HAND

__all__ = ["add_jobs", "schedule_jobs"]

_X_DRAY_KEY = "x-dray"


def add_jobs(session: Session, document: Document) -> None:
    """Move the jobs of a document to its services."""
    root, problems = document.root, session.problems
    if "jobs" not in root:
        return
    if not check_section(root, "jobs", problems):
        problems.settle(root)
    jobs, services = root.get("jobs"), root.get("services")
    if services is None:
        services = Map(root.mark_of("jobs"))
        root.put("services", services, root.mark_of("jobs"), root.key_mark("jobs"))
    for name in list(jobs) if isinstance(jobs, Map) and isinstance(services, Map) else ():
        if name in services:
            message = "is also the name of a service"
            problems.add(jobs.key_mark(name), ("jobs", name), message, "rename one of them")
            continue
        services.take(name, jobs)
        session.jobs.add(name)
        _convert_triggers_to_schedule(session, services[name], name)
    root.drop("jobs")
    document.resets += [
        ("services", *path[1:]) for path in document.resets if path[:1] == ("jobs",)
    ]


def _convert_triggers_to_schedule(session: Session, job: Map, name: str) -> None:
    triggers = job.get("triggers")
    if isinstance(triggers, Map):
        if triggers.get("manual") in (False, "false"):
            message = "is not supported: any user who can deploy the project can run it"
            path = ("jobs", name, "triggers", "manual")
            session.problems.add(triggers.mark_of("manual"), path, message, "remove it")
        if triggers.get("schedule"):
            extensions = job.get(_X_DRAY_KEY)
            if extensions is None:
                extensions = Map(job.mark_of("triggers"))
                job.put(_X_DRAY_KEY, extensions, job.mark_of("triggers"), job.key_mark("triggers"))
            if isinstance(extensions, Map) and "schedule" in extensions:
                path, mark = ("jobs", name, "triggers", "schedule"), triggers.mark_of("schedule")
                message = "conflicts with x-dray.schedule, which also sets the time"
                session.problems.add(mark, path, message, "remove one of them")
            elif isinstance(extensions, Map):
                extensions.take("schedule", triggers)
    job.drop("triggers")


def schedule_jobs(session: Session, tree: Map) -> None:
    """Mark the jobs that have no trigger in any file as manual."""
    services = tree.get("services")
    if not isinstance(services, Map):
        return
    for name in session.jobs:
        job = services.get(name)
        if not isinstance(job, Map):
            continue
        extensions = job.get(_X_DRAY_KEY)
        if extensions is None:
            extensions = Map(job.mark)
            job.put(_X_DRAY_KEY, extensions, job.mark)
        if isinstance(extensions, Map) and "schedule" not in extensions:
            extensions.put("schedule", ONLY_BY_HAND, job.mark)
