"""Converts a canonical config to a project spec, reporting every key that is not applied."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from dray.cluster.stop_first import describe_second_writer, stop_first_reason
from dray.compose.checks.engine import engine_problems
from dray.compose.project.containers.container import default_image_name
from dray.compose.project.contradictions import report_contradictions
from dray.compose.project.extensions import xdray
from dray.compose.project.extensions.volumes import report_replication_problems, with_backups
from dray.compose.project.files import (
    convert_config,
    convert_secret,
    convert_volume,
    skip_if_content_missing,
)
from dray.compose.project.networks import convert_network
from dray.compose.project.reader import CanonicalView, ConfigCursor, ConversionState
from dray.compose.project.rewrites.container_references import rewrite_references
from dray.compose.project.rewrites.placeholders import (
    flag_templated_services,
    name_volumes_after_jobs,
    with_per_replica_volumes,
)
from dray.compose.project.rewrites.pre_start import with_pre_start_jobs
from dray.compose.project.service import convert_service, find_awaited_jobs
from dray.compose.results import Build
from dray.compose.schema.support import (
    ENCRYPTED_OPTION,
    UnappliedKey,
    find_key_support,
    find_unapplied_keys,
    unknown_key_at,
)
from dray.compose.schema.value_types import SupportStatus
from dray.compose.schema.xdray_keys import X_DRAY_KEY
from dray.compose.types import KeyPath, Position, Problem
from dray.errors import DrayError
from dray.images import full_name
from dray.model import MountKind, ProjectSpec, RestartAction, ServiceSpec, UpdateOrder
from dray.names import check_project_name, dns_label
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

FINDINGS_MAX: Final = 1000  # findings of one kind that are listed
_FALLBACK_PROJECT_NAME: Final = "project"
_LAST_POSITION: Final = Position("\U0010ffff", 0, 0)
_LISTED_PATHS_MAX: Final = 3  # further paths that a warning lists; above this, only their count
_LEGACY_LIMIT_KEYS: Final = {"cpus": "cpus", "memory": "mem_limit"}


@dataclass(frozen=True, slots=True)
class _RewrittenConfigView:
    """A view of a rewritten config; new values take their parent's source position."""

    view: CanonicalView
    config: Mapping[str, object]

    @property
    def contents(self) -> Mapping[KeyPath, bytes]:
        return self.view.contents

    @property
    def environments(self) -> Mapping[str, Mapping[str, str | None]]:
        return self.view.environments

    @property
    def skipped_contents(self) -> frozenset[KeyPath]:
        return self.view.skipped_contents

    @property
    def read_failures(self) -> Mapping[KeyPath, tuple[str, str]]:
        return self.view.read_failures

    def position_of(self, path: KeyPath) -> Position | None:
        return self.view.position_of(path)


def to_project(
    canonical: CanonicalView,
    *,
    allow_ignored: bool = False,
    awaited: frozenset[str] = frozenset(),
    disabled: Collection[str] = (),
    is_local_path: Callable[[str], bool] = lambda _: False,
) -> ConversionResult:
    """Return the project spec, with all errors and all unsupported or ignored keys.

    Never raises for an invalid config. Deterministic; the order of keys does not matter.

    Args:
        allow_ignored: Drop unsupported keys, as if the file did not have them, and list them as
            ignored.
        awaited: Services whose completion is a dependency of services that no active profile
            enables.
        disabled: The services that no active profile enables.
        is_local_path: Whether a bind mount's source is on this host, so `dray up` may copy it.
    """
    rewrite = rewrite_references(canonical.config)
    canonical = _RewrittenConfigView(canonical, rewrite.config)
    all_findings = _find_unapplied_compose_keys(canonical)
    refused = [finding for finding in all_findings if finding.is_unsupported]
    dropped = _list_ignorable_keys(canonical, refused) if allow_ignored else []
    state = ConversionState(canonical, frozenset(finding.path for finding in dropped))
    state.ignored_key_warnings += [state.make_problem(*item) for item in rewrite.warnings]
    state.deploy_errors += [state.make_problem(*item) for item in rewrite.errors]
    root = ConfigCursor(state, rewrite.config)
    project, builds = _convert_project(root, awaited)
    project = with_backups(root, project, disabled)
    report_replication_problems(root, project, is_local_path)
    refused += _find_unread_keys(state, refused)
    ignored = [finding for finding in all_findings if not finding.is_unsupported]
    kept = [
        finding
        for finding in refused
        if finding.path not in state.dropped_paths and not _is_already_reported(state, finding)
    ]
    return ConversionResult(
        project=project,
        builds=builds,
        unsupported_keys=_findings_to_problems(
            state, (finding for finding in kept if not finding.support.is_never_ignorable)
        ),
        deploy_errors=_sort_problems(
            (
                *state.deploy_errors,
                *_findings_to_problems(
                    state, (finding for finding in kept if finding.support.is_never_ignorable)
                ),
            )
        ),
        ignored_keys=_sort_problems(
            (
                *_merge_duplicate_warnings(
                    [*_findings_to_problems(state, ignored), *state.ignored_key_warnings]
                ),
                *_dropped_key_warnings(state, dropped),
                *_forced_stop_first_warnings(state, project),
                *_merge_duplicate_warnings(_data_risk_warnings(state, project)),
            )
        ),
        load_errors=_sort_problems(state.load_errors),
    )


def _find_unapplied_compose_keys(canonical: CanonicalView) -> list[UnappliedKey]:
    """Leave out unknown keys below x-dray, which get better messages from its own reader."""
    return [
        finding
        for finding in find_unapplied_keys(canonical.config)
        if not (finding.is_unknown and X_DRAY_KEY in finding.path)
    ]


def _list_ignorable_keys(
    canonical: CanonicalView, refused: list[UnappliedKey]
) -> list[UnappliedKey]:
    ignorable = [finding for finding in refused if not finding.support.is_never_ignorable]
    return [*ignorable, *_find_encryption_requirements(canonical)]


def _find_encryption_requirements(canonical: CanonicalView) -> list[UnappliedKey]:
    """Return each `encrypted` of a network, which a cluster without encryption would refuse."""
    networks = canonical.config.get("networks")
    reason = "traffic is encrypted only if `dray cluster network status` says so"
    support = replace(ENCRYPTED_OPTION.support, status=SupportStatus.UNSUPPORTED, reason=reason)
    return [
        UnappliedKey(("networks", key, "driver_opts", ENCRYPTED_OPTION.key), support)
        for key, network in (networks.items() if isinstance(networks, dict) else ())
        if isinstance(network, dict) and ENCRYPTED_OPTION.key in (network.get("driver_opts") or ())
    ]


def _merge_duplicate_warnings(warnings: Iterable[Problem]) -> Iterable[Problem]:
    """Merge warnings with the same message into one that lists the other paths."""
    by_message: dict[str, list[Problem]] = {}
    for item in _sort_problems(warnings):
        by_message.setdefault(item.message, []).append(item)
    for first, *others in by_message.values():
        paths = [other.path for other in others]
        shown = ", ".join(paths) if len(paths) <= _LISTED_PATHS_MAX else f"{len(paths)} more places"
        yield replace(first, hint=f"also {shown}") if paths else first


def _dropped_key_warnings(state: ConversionState, dropped: list[UnappliedKey]) -> list[Problem]:
    return [state.make_problem(finding.path, finding.ignored_message) for finding in dropped]


def _forced_stop_first_warnings(state: ConversionState, project: ProjectSpec) -> Iterator[Problem]:
    """Yield each setting that asks for an overlap, although the old task has to stop first."""
    for service in project.services:
        reason = stop_first_reason(service) or describe_second_writer(service, project.volumes)
        orders = {"update_config": service.update.order, "rollback_config": service.rollback.order}
        for key, order in orders.items():
            if reason and order is UpdateOrder.START_FIRST:
                path = ("services", service.name, "deploy", key, "order")
                yield state.make_problem(path, f"the old task stops first: {reason}")
        if (canary := service.dray.canary) and reason and not stop_first_reason(service):
            key = "blue_green" if canary.is_blue_green else "canary"
            where = ("services", service.name, X_DRAY_KEY, key)
            yield state.make_problem(where, f"the old task stops first instead: {reason}")


def _data_risk_warnings(state: ConversionState, project: ProjectSpec) -> Iterator[Problem]:
    """Yield the settings with which an update can lose the data in an anonymous volume."""
    for service in project.services:
        mounts = service.task.container.mounts
        written = [
            mount for mount in mounts if mount.kind is MountKind.VOLUME and not mount.read_only
        ]
        overlaps = service.update.order is UpdateOrder.START_FIRST and not (
            stop_first_reason(service) or describe_second_writer(service, project.volumes)
        )
        if any(not mount.source for mount in written) and (
            overlaps or project.name == STANDALONE_SERVICES_PROJECT
        ):
            message = (
                "an anonymous volume is deleted when its task is replaced; name it to keep it"
                if project.name == STANDALONE_SERVICES_PROJECT
                else "with start-first each task gets new anonymous volumes; old ones are kept, "
                "and a single replica with data in them is stopped first"
            )
            yield state.make_problem(("services", service.name, "volumes"), message)


def _is_already_reported(state: ConversionState, finding: UnappliedKey) -> bool:
    """Return whether an unknown key already has a more specific error."""
    return finding.is_unknown and state.has_error_at(finding.path)


def _findings_to_problems(
    state: ConversionState, items: Iterable[UnappliedKey]
) -> tuple[Problem, ...]:
    return _sort_problems(
        state.make_problem(finding.path, finding.message, finding.hint) for finding in items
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
    rest = Problem(None, "", f"and {len(ordered) - FINDINGS_MAX} more", "fix these first")
    return (*ordered[:FINDINGS_MAX], rest)


def _find_unread_keys(state: ConversionState, refused: list[UnappliedKey]) -> list[UnappliedKey]:
    """Return supported keys that the conversion never read, so that none is silently dropped."""
    refused_paths = {finding.path for finding in refused}
    unread: list[UnappliedKey] = []
    for path in state.find_unread_paths(state.canonical.config):
        row = find_key_support(path)
        is_refused = any(path[:length] in refused_paths for length in range(1, len(path) + 1))
        if not is_refused and (row is None or row.status is SupportStatus.SUPPORTED):
            unread.append(unknown_key_at(path))
    return unread


def _convert_project(
    root: ConfigCursor, awaited_by_disabled: frozenset[str]
) -> tuple[ProjectSpec, tuple[Build, ...]]:
    name = _parse_project_name(root.child("name"))
    root.child("include").mark_as_read()
    raw_name = root.child("name").as_str() or name
    extensions = xdray.convert_project_extensions(root.child(X_DRAY_KEY))
    services = root.child("services").entries()
    awaited = find_awaited_jobs(services, awaited_by_disabled)
    in_file = [
        convert_service(cursor, raw_name, awaited_by=awaited.get(key, ""))
        for key, cursor in services
    ]
    in_file = _replace_with_namespace_owners(in_file)
    with_hooks = [
        with_pre_start_jobs(cursor, spec)
        for (_, cursor), spec in zip(services, in_file, strict=True)
    ]
    used = _used_configs_and_secrets(root, in_file)

    def usable_entries(section: str) -> list[tuple[str, ConfigCursor]]:
        listed = root.child(section).entries()
        return [item for item in listed if item[0] in used or not skip_if_content_missing(item[1])]

    project = ProjectSpec(
        name=name,
        services=tuple(sorted(chain.from_iterable(with_hooks), key=lambda item: item.name)),
        networks=tuple(
            convert_network(*item, raw_name) for item in root.child("networks").entries()
        ),
        volumes=tuple(convert_volume(*item, raw_name) for item in root.child("volumes").entries()),
        configs=tuple(convert_config(*item, raw_name) for item in usable_entries("configs")),
        secrets=tuple(convert_secret(*item, raw_name) for item in usable_entries("secrets")),
        policy=extensions.policy,
        gang=extensions.gang,
        labels=extensions.labels,
    )
    project = flag_templated_services(name_volumes_after_jobs(with_per_replica_volumes(project)))
    report_contradictions(root, project)
    names = {service.name for service in in_file}  # the others are pre_start jobs
    for service in project.services:
        if service.name in names:
            _report_engine_problems(root.child("services", service.name), service)
    builds = (_convert_build(service, raw_name) for _, service in services)
    return project, _with_runners([build for build in builds if build is not None], project)


def _with_runners(builds: list[Build], project: ProjectSpec) -> tuple[Build, ...]:
    """Return the builds with the services that name their images, in any spelling."""
    runners: dict[str, list[str]] = {}
    for service in project.services if builds else ():
        image = full_name(service.task.container.image.reference)
        runners.setdefault(image, []).append(service.name)
    return tuple(
        Build(
            build.service,
            build.image,
            build.options,
            tuple(runners.get(full_name(build.image), ())),
        )
        for build in builds
    )


def _used_configs_and_secrets(
    root: ConfigCursor, services: Iterable[ServiceSpec]
) -> frozenset[str]:
    """Return the keys of the configs and secrets that services, their builds or routes name."""
    sources = {
        item.source
        for service in services
        for item in (*service.task.container.configs, *service.task.container.secrets)
    }
    sources |= {route.certificate for service in services for route in service.dray.ingress}
    for _, service in root.child("services").entries():
        sources |= {
            item.child("source").as_str() for item in service.child("build", "secrets").items()
        }
    return frozenset(sources)


def _report_engine_problems(service: ConfigCursor, spec: ServiceSpec) -> None:
    """Record what Docker would reject, with its position, unless it already has an error."""
    for path, message, hint in engine_problems(spec):
        cursor = _find_mount(service, path[1]) if path[0] == "volumes" else service.child(*path)
        legacy_key = _LEGACY_LIMIT_KEYS.get(path[-1], "") if path[0] == "deploy" else ""
        cursor = service.child(legacy_key) if legacy_key and not cursor.is_set else cursor
        if cursor.path not in cursor.state.error_paths_and_ancestors:
            cursor.report_deploy_error(message, hint)


def _find_mount(service: ConfigCursor, target: str) -> ConfigCursor:
    """Return the cursor of the mount with this target."""
    short = [
        item for item in service.child("tmpfs").items() if item.as_str().split(":")[0] == target
    ]
    long = [
        item for item in service.child("volumes").items() if item.child("target").as_str() == target
    ]
    return next(iter((*short, *long)), service.child("volumes"))


def _parse_project_name(cursor: ConfigCursor) -> str:
    """Return the project's name; an invalid one is recorded as an error."""
    text = cursor.as_str()
    try:
        return check_project_name(text)
    except DrayError as error:
        cursor.report_deploy_error(error.message, error.hint)
        return dns_label(text) or _FALLBACK_PROJECT_NAME


def _convert_build(service: ConfigCursor, project: str) -> Build | None:
    cursor = service.child("build")
    if not cursor.is_set:
        return None
    cursor.mark_as_read()
    name = service.name
    image = service.child("image").as_str() or default_image_name(project, name)
    options = cursor.value if isinstance(cursor.value, dict) else {"context": cursor.as_str()}
    return Build(name, image, options)


@dataclass(frozen=True, slots=True)
class ConversionResult:
    """A project spec, with the errors and the unsupported or ignored keys of its conversion.

    Attributes:
        project: The desired state. Complete only when there are no `load_errors`.
        builds: What the client builds first, sorted by service.
        unsupported_keys: Unsupported keys and values, which make `dray up` refuse. With
            `allow_ignored` they are in `ignored_keys` instead.
        deploy_errors: Valid Compose that can be neither applied nor ignored, such as two services
            on one port, or a constraint that no node can meet. `dray up` always refuses.
        ignored_keys: What has no effect here, with the reason.
        load_errors: Mistakes below `x-dray`, whose meaning is dray's to define: the file is
            rejected.
    """

    project: ProjectSpec
    builds: tuple[Build, ...] = ()
    unsupported_keys: tuple[Problem, ...] = ()
    deploy_errors: tuple[Problem, ...] = ()
    ignored_keys: tuple[Problem, ...] = ()
    load_errors: tuple[Problem, ...] = ()


def _replace_with_namespace_owners(services: list[ServiceSpec]) -> list[ServiceSpec]:
    """Give `on_restart: replace` to the services that share a namespace of one that has it.

    A container cannot join the namespace of another one than it was created with.
    """
    followers: dict[str, list[str]] = {}
    for service in services:
        for owner in service.task.lenders:
            followers.setdefault(owner, []).append(service.name)
    queue = [spec.name for spec in services if spec.dray.on_restart is RestartAction.REPLACE]
    for name in queue:
        queue += followers.pop(name, ())
    names = set(queue)
    return [
        replace(spec, dray=replace(spec.dray, on_restart=RestartAction.REPLACE))
        if spec.name in names
        else spec
        for spec in services
    ]
