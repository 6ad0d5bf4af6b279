"""Decides which deployed services a submission replaces, removes or leaves alone."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import ProjectSpec, ServiceSpec
from dray.names import pre_start_name
from dray.scheduler.features.projects.pipeline.core.recreation import list_scaled_up
from dray.views import Submission


@dataclass(frozen=True, slots=True)
class Scope:
    """The effect of a submission on the deployed services, whatever their differences.

    Attributes:
        orphans: Those that the files do not have.
        others: Those that it leaves alone.
        recreated: Those that get new containers on request.
        recreates_all: These are all that it has.
        kept: Those that keep their definitions and images, because of `no_recreate`.
    """

    orphans: tuple[str, ...]
    others: tuple[ServiceSpec, ...]
    recreated: frozenset[str]
    recreates_all: bool
    kept: frozenset[str]


def find_scope(project: ProjectSpec, submission: Submission, deployed: ProjectSpec | None) -> Scope:
    """Return the scope of a project with the selected services."""
    before = deployed.services if deployed else ()
    selected = frozenset(spec.name for spec in project.services)
    unselected = set(submission.files.declared_services) - selected
    steps = {  # those of inactive services are not loaded
        pre_start_name(spec.name, number)
        for spec in before
        if spec.name in unselected
        for number in range(1, len(spec.depends_on) + 1)
    }
    known = selected | unselected | steps
    orphans = tuple(spec.name for spec in before if spec.name not in known)
    affected = selected.union(orphans if submission.remove_orphans else ())
    named = frozenset(submission.named_services) or selected
    recreated = named if submission.force_recreate else frozenset()
    if submission.recreate_deps:
        recreated |= selected - named
    kept = frozenset[str]()
    if submission.no_recreate:
        scaled = set(submission.scaled_services)
        replicas = {spec.name: spec.scale for spec in project.services if spec.name in scaled}
        kept = frozenset(spec.name for spec in before) - list_scaled_up(before, replicas)
        kept -= {submission.run}  # a run always has the file's definition
    others = tuple(spec for spec in before if spec.name not in affected)
    recreates_all = submission.force_recreate and recreated == selected
    return Scope(orphans, others, recreated, recreates_all, kept)
