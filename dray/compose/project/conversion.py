"""Converts a canonical config to a project spec, reporting every key that is not applied."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from dray.compose.checks.engine import engine_problems, stop_first_reason
from dray.compose.project.containers.container import default_image
from dray.compose.project.containers.placeholders import with_placeholders
from dray.compose.project.contradictions import check_project
from dray.compose.project.extensions import xdray
from dray.compose.project.files import config, is_left_out, secret, volume
from dray.compose.project.networks import network
from dray.compose.project.reader import CanonicalView, ConfigCursor, ConversionState, Path
from dray.compose.project.result import Projected
from dray.compose.project.rewrites.container_references import rewrite_references
from dray.compose.project.rewrites.job_volumes import with_job_volumes
from dray.compose.project.rewrites.pre_start import with_pre_start_jobs
from dray.compose.project.rewrites.replica_volumes import with_per_replica_volumes
from dray.compose.project.service import find_awaited_jobs, service_spec
from dray.compose.treatment.lookup import Finding, Treatment, find_unapplied_keys, row_of, unknown
from dray.compose.types import Build, Position, Problem
from dray.errors import DrayError
from dray.model import MountKind, ProjectSpec, ServiceSpec, UpdateOrder
from dray.names import check_project_name, dns_label
from dray.templates.swarm import NO_STACK

__all__ = ["FINDINGS_MAX", "to_project"]

FINDINGS_MAX: Final = 1000  # findings of one kind that are listed
_PLACEHOLDER_NAME: Final = "project"
_LAST_POSITION: Final = Position("\U0010ffff", 0, 0)
_LISTED_PATHS_MAX: Final = 3  # further paths that a warning lists; above this, only their count
_OLDER_LIMITS: Final = {"cpus": "cpus", "memory": "mem_limit"}


@dataclass(frozen=True, slots=True)
class _Rewritten:
    """A view of a rewritten config; new values take their parent's source position."""

    view: CanonicalView
    config: Mapping[str, object]

    @property
    def contents(self) -> Mapping[Path, bytes]:
        return self.view.contents

    @property
    def environments(self) -> Mapping[str, Mapping[str, str | None]]:
        return self.view.environments

    def where(self, path: Path) -> Position | None:
        return self.view.where(path)


def to_project(
    canonical: CanonicalView,
    *,
    allow_ignored: bool = False,
    awaited: frozenset[str] = frozenset(),
    is_stack: bool = False,
) -> Projected:
    """Return the project spec, with all errors and all unsupported or ignored keys.

    Never raises for what a config says. Deterministic; the order of keys does not matter.

    Args:
        canonical: The normalised project.
        allow_ignored: Drop unsupported keys, as if the file did not have them, and list them as
            ignored.
        awaited: Services whose completion is a dependency of services that no active profile
            enables.
        is_stack: A service that no active profile enables has a `deploy:`.
    """
    rewrite = rewrite_references(canonical.config)
    canonical = _Rewritten(canonical, rewrite.config)
    # Unknown keys below x-dray get better messages from its own reader.
    all_findings = [
        finding
        for finding in find_unapplied_keys(canonical.config)
        if not (finding.is_unknown and xdray.KEY in finding.path)
    ]
    refused = [finding for finding in all_findings if finding.is_refused]
    dropped = [finding for finding in refused if allow_ignored and not finding.row.is_vital]
    sheet = ConversionState(canonical, frozenset(finding.path for finding in dropped))
    sheet.ignored += [sheet.finding(*each) for each in rewrite.ignored]
    sheet.faults += [sheet.finding(*each) for each in rewrite.refused]
    project, builds = _project(ConfigCursor(sheet, rewrite.config), awaited, is_stack=is_stack)
    refused += _find_unread(sheet, refused)
    meaningless = [finding for finding in all_findings if not finding.is_refused]
    kept = [
        finding
        for finding in refused
        if finding.path not in sheet.dropped and not _is_already_reported(sheet, finding)
    ]
    return Projected(
        project=project,
        builds=builds,
        refusals=_problems(sheet, (finding for finding in kept if not finding.row.is_vital)),
        faults=_sort_problems(
            (
                *sheet.faults,
                *_problems(sheet, (finding for finding in kept if finding.row.is_vital)),
            )
        ),
        ignored=_sort_problems(
            (
                *_merge_duplicates([*_problems(sheet, meaningless), *sheet.ignored]),
                *_dropped_warnings(sheet, dropped),
                *_forced_stop_first_warnings(sheet, project),
                *_merge_duplicates(_data_risk_warnings(sheet, project)),
            )
        ),
        problems=_sort_problems(sheet.problems),
    )


def _merge_duplicates(notes: Iterable[Problem]) -> Iterable[Problem]:
    """Merge warnings with the same message into one that lists the other paths."""
    kinds: dict[str, list[Problem]] = {}
    for each in _sort_problems(notes):
        kinds.setdefault(each.message, []).append(each)
    for first, *others in kinds.values():
        paths = [other.path for other in others]
        shown = ", ".join(paths) if len(paths) <= _LISTED_PATHS_MAX else f"{len(paths)} more places"
        yield replace(first, hint=f"also {shown}") if paths else first


def _dropped_warnings(sheet: ConversionState, dropped: list[Finding]) -> list[Problem]:
    return [sheet.finding(finding.path, finding.ignored_message) for finding in dropped]


def _forced_stop_first_warnings(sheet: ConversionState, project: ProjectSpec) -> Iterator[Problem]:
    """Yield each `order: start-first` of a service whose old task has to stop first."""
    for service in project.services:
        reason = stop_first_reason(service)
        orders = {"update_config": service.update.order, "rollback_config": service.rollback.order}
        for key, order in orders.items():
            if reason and order is UpdateOrder.START_FIRST:
                path = ("services", service.name, "deploy", key, "order")
                yield sheet.finding(path, f"the old task stops first: {reason}")


def _data_risk_warnings(sheet: ConversionState, project: ProjectSpec) -> Iterator[Problem]:
    """Yield the settings with which an update can lose or corrupt the data in a volume."""
    for service in project.services:
        mounts = service.task.container.mounts
        written = [
            mount for mount in mounts if mount.kind is MountKind.VOLUME and not mount.read_only
        ]
        overlaps = service.update.order is UpdateOrder.START_FIRST and not stop_first_reason(
            service
        )
        if any(not mount.source for mount in written) and (overlaps or project.name == NO_STACK):
            message = (
                "an anonymous volume is deleted when its task is replaced; name it to keep it"
                if project.name == NO_STACK
                else "with start-first each task gets new anonymous volumes; old ones are kept"
            )
            yield sheet.finding(("services", service.name, "volumes"), message)
        if overlaps and any(mount.source for mount in written):
            message = "old and new task write to one volume at once; a database needs stop-first"
            path = ("services", service.name, "deploy", "update_config", "order")
            yield sheet.finding(path, message)


def _is_already_reported(sheet: ConversionState, finding: Finding) -> bool:
    """Return whether an unknown key already has a more specific error."""
    return finding.is_unknown and sheet.is_noted(finding.path)


def _problems(sheet: ConversionState, items: Iterable[Finding]) -> tuple[Problem, ...]:
    return _sort_problems(
        sheet.finding(finding.path, finding.message, finding.hint) for finding in items
    )


def _sort_problems(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """Return problems by position and path, each once; beyond a limit only how many."""
    unique = dict.fromkeys(problems)
    ordered = sorted(
        unique,
        key=lambda problem: (problem.position or _LAST_POSITION, problem.path, problem.message),
    )
    if len(ordered) <= FINDINGS_MAX:
        return tuple(ordered)
    rest = Problem(None, "", f"and {len(ordered) - FINDINGS_MAX} more", "correct these first")
    return (*ordered[:FINDINGS_MAX], rest)


def _find_unread(sheet: ConversionState, refused: list[Finding]) -> list[Finding]:
    """Return supported keys that the conversion never read, so that none is silently dropped."""
    above = {finding.path for finding in refused}
    left: list[Finding] = []
    for path in sheet.unread(sheet.view.config):
        row = row_of(path)
        is_refused = any(path[:length] in above for length in range(1, len(path) + 1))
        if not is_refused and (row is None or row.treatment is Treatment.HONOURED):
            left.append(unknown(path))
    return left


def _project(
    root: ConfigCursor, awaited_off: frozenset[str], *, is_stack: bool
) -> tuple[ProjectSpec, tuple[Build, ...]]:
    name = _name(root.at("name"))
    root.at("include").mark()
    raw_name = root.at("name").text() or name
    extensions = xdray.project_extensions(root.at(xdray.KEY))
    services = root.at("services").entries()
    awaited = find_awaited_jobs(services, awaited_off)
    is_stack = is_stack or any(place.at("deploy").is_given for _, place in services)
    in_file = [
        service_spec(place, raw_name, is_stack=is_stack, awaited_by=awaited.get(key, ""))
        for key, place in services
    ]
    with_hooks = [
        with_pre_start_jobs(place, spec) for (_, place), spec in zip(services, in_file, strict=True)
    ]
    used = _used_sources(root, in_file)

    def given(section: str) -> list[tuple[str, ConfigCursor]]:
        listed = root.at(section).entries()
        return [each for each in listed if each[0] in used or not is_left_out(each[1])]

    project = ProjectSpec(
        name=name,
        services=tuple(sorted(chain.from_iterable(with_hooks), key=lambda each: each.name)),
        networks=tuple(network(*each, raw_name) for each in root.at("networks").entries()),
        volumes=tuple(volume(*each, raw_name) for each in root.at("volumes").entries()),
        configs=tuple(config(*each, raw_name) for each in given("configs")),
        secrets=tuple(secret(*each, raw_name) for each in given("secrets")),
        policy=extensions.policy,
        gang=extensions.gang,
        labels=extensions.labels,
    )
    project = with_placeholders(with_job_volumes(with_per_replica_volumes(project)))
    check_project(root, project)
    names = {service.name for service in in_file}  # others are made of hooks
    for service in project.services:
        if service.name in names:
            _check_engine(root.at("services", service.name), service)
    builds = (_build(service, raw_name) for _, service in services)
    return project, tuple(build for build in builds if build is not None)


def _used_sources(root: ConfigCursor, services: Iterable[ServiceSpec]) -> frozenset[str]:
    """Return the keys of the configs and secrets that services, their builds or routes name."""
    sources = {
        each.source
        for service in services
        for each in (*service.task.container.configs, *service.task.container.secrets)
    }
    sources |= {route.certificate for service in services for route in service.dray.ingress}
    for _, service in root.at("services").entries():
        sources |= {each.at("source").text() for each in service.at("build", "secrets").items()}
    return frozenset(sources)


def _check_engine(service: ConfigCursor, spec: ServiceSpec) -> None:
    """Record what Docker would reject, with its position, unless it already has an error."""
    for path, message, hint in engine_problems(spec):
        place = _find_mount(service, path[1]) if path[0] == "volumes" else service.at(*path)
        older = _OLDER_LIMITS.get(path[-1], "") if path[0] == "deploy" else ""
        place = service.at(older) if older and not place.is_given else place
        if place.path not in place.sheet.above_noted:
            place.fault(message, hint)


def _find_mount(service: ConfigCursor, target: str) -> ConfigCursor:
    """Return the place of what is mounted on a target."""
    short = [each for each in service.at("tmpfs").items() if each.text().split(":")[0] == target]
    long = [each for each in service.at("volumes").items() if each.at("target").text() == target]
    return next(iter((*short, *long)), service.at("volumes"))


def _name(place: ConfigCursor) -> str:
    """Return the project's name; one that the cluster does not take is a fault."""
    text = place.text()
    try:
        return check_project_name(text)
    except DrayError as error:
        place.fault(error.message, error.hint)
        return dns_label(text) or _PLACEHOLDER_NAME


def _build(service: ConfigCursor, project: str) -> Build | None:
    place = service.at("build")
    if not place.is_given:
        return None
    place.mark()
    name = service.name
    image = service.at("image").text() or default_image(project, name)
    options = place.value if isinstance(place.value, dict) else {"context": place.text()}
    return Build(name, image, options)
