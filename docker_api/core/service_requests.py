"""Turns a Docker API request to create or update a service into a dray service spec."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from dray.compose import Loaded, LoadRequest, Problem, load
from dray.docker_api.core.answers.cluster_objects import IMAGE_ARCHITECTURE_BY_ENGINE_NAME
from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.compose_conversion import (
    ComposeFileBuilder,
    ResourceNamesBySection,
    get_job_concurrency_and_completions,
)
from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.original_format import ORIGINAL_FORMAT_LABEL, record_original_format
from dray.docker_api.core.values import Json, get_integer, get_object, get_objects, get_string
from dray.errors import InvalidRequest
from dray.model import (
    NetworkMode,
    ProjectSpec,
    PublishedPort,
    ServiceModeKind,
    ServiceSpec,
    string_map,
)
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

_GENERATED_FILE_PATH: Final = "/request.yaml"
_REPORTED_PROBLEMS_MAX: Final = 5
# The platform of non-images, such as attestations.
_UNKNOWN_PLATFORM_VALUES: Final = ("", "unknown")


@dataclass(frozen=True, slots=True)
class ServiceRequest:
    """A requested service.

    Attributes:
        project: The service, plus the resources that its project does not have yet.
        warnings: The parts of the request that have no effect.
    """

    project: ProjectSpec
    warnings: tuple[str, ...] = ()

    @property
    def service(self) -> ServiceSpec:
        """The service."""
        return self.project.services[0]


class _OneFileFileSystem:
    """A file system with one file."""

    def __init__(self, text: str) -> None:
        self._content = text.encode()

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return the file's content."""
        return self._content[: bytes_max + 1] if path == _GENERATED_FILE_PATH else None

    def exists(self, path: str) -> bool:
        """Return whether it is that file."""
        return path == _GENERATED_FILE_PATH


def parse_service_request(
    service: str, spec: Json, names: ProjectResources, known: ResourceNamesBySection
) -> ServiceRequest:
    """Return a new service.

    Args:
        spec: The API's `ServiceSpec`.

    Raises:
        DrayError: It is malformed, or asks for what there is not or cannot be done.
    """
    file = ComposeFileBuilder(names, known).build_file(service, spec)
    request = LoadRequest((_GENERATED_FILE_PATH,), names.project, allow_ignored=True)
    loaded = load(
        request, _OneFileFileSystem(json.dumps(_escape_dollars(file), ensure_ascii=False))
    )
    if not isinstance(loaded, Loaded):
        raise _make_invalid_request_error(loaded.problems)
    if loaded.refusals:
        raise _make_invalid_request_error(loaded.refusals)
    services = tuple(item.with_explicit_updates() for item in loaded.project.services)
    return ServiceRequest(
        _to_partial_project(dataclasses.replace(loaded.project, services=services), spec, names),
        tuple(map(_format_problem, loaded.ignored)),
    )


def restart_unhealthy_at_once(request: ServiceRequest) -> ServiceRequest:
    """Give a new service Swarm's behaviour: every unhealthy task is replaced, with data too."""
    service = request.service
    extensions = dataclasses.replace(service.dray, has_swarm_defaults=True)
    services = (dataclasses.replace(service, dray=extensions),)
    return ServiceRequest(dataclasses.replace(request.project, services=services), request.warnings)


def _escape_dollars(value: Any) -> Any:
    """Escape dollar signs in values, so that Compose does not interpolate them; keys are safe."""
    match value:
        case str():
            return value.replace("$", "$$")
        case dict():
            return {key: _escape_dollars(item) for key, item in value.items()}
        case list():
            return [_escape_dollars(item) for item in value]
        case _:
            return value


def _to_partial_project(project: ProjectSpec, spec: Json, names: ProjectResources) -> ProjectSpec:
    """Set the fields that Compose cannot express, and drop resources that are already stored."""
    keys = {v.name.partition("{{")[0]: key for key, v in names.volumes.items() if v.local}
    service = flag_file_templates(_rename_volumes(project.services[0], keys), names)
    task = service.task
    template = get_object(spec, "TaskTemplate")
    has_no_networks = not template.get("Networks") and not spec.get("Networks")
    if (
        has_no_networks and task.network_mode is NetworkMode.CLUSTER
    ):  # Compose attaches the default one
        service = dataclasses.replace(service, task=dataclasses.replace(task, networks=()))
    if platforms := _parse_platforms(get_object(template, "Placement")):
        placement = dataclasses.replace(service.placement, platforms=platforms)
        service = dataclasses.replace(service, placement=placement)
    if service.mode.kind is ServiceModeKind.REPLICATED_JOB:
        at_once, completions = get_job_concurrency_and_completions(get_object(spec, "Mode"))
        parallel_max = at_once if at_once < completions else 0
        mode = dataclasses.replace(service.mode, parallel_max=parallel_max)
        service = dataclasses.replace(service, mode=mode)
    if force := get_integer(template, "ForceUpdate"):
        service = dataclasses.replace(service, task=dataclasses.replace(service.task, force=force))
    if names.project == STANDALONE_SERVICES_PROJECT and (
        note := record_original_format(
            spec, service_spec_to_json(service, names, with_defaults=True)
        )
    ):
        labels = string_map({**dict(service.labels), ORIGINAL_FORMAT_LABEL: note})
        service = dataclasses.replace(service, labels=labels)
    used = {network.network for network in service.task.networks}
    return dataclasses.replace(
        project,
        services=(service,),
        networks=tuple(
            network
            for network in project.networks
            if network.key in used and network.key not in names.networks
        ),
        volumes=tuple(v for v in project.volumes if keys.get(v.key, v.key) not in names.volumes),
        configs=tuple(config for config in project.configs if config.key not in names.configs),
        secrets=tuple(secret for secret in project.secrets if secret.key not in names.secrets),
    )


def _rename_volumes(service: ServiceSpec, keys: Mapping[str, str]) -> ServiceSpec:
    """Give the mounts of local directories their keys, for which their names have stood in."""
    container = service.task.container
    mounts = tuple(
        dataclasses.replace(mount, source=keys.get(mount.source, mount.source))
        for mount in container.mounts
    )
    task = dataclasses.replace(
        service.task, container=dataclasses.replace(container, mounts=mounts)
    )
    return dataclasses.replace(service, task=task)


def flag_file_templates(service: ServiceSpec, names: ProjectResources) -> ServiceSpec:
    """Set `placeholders` if a service mounts a config or secret of its project that is a template.

    The loader cannot: the generated file declares all of them as external.
    """
    container = service.task.container
    mounted = (
        *(names.configs.get(mount.source) for mount in container.configs),
        *(names.secrets.get(mount.source) for mount in container.secrets),
    )
    if not any(entry and entry.template_driver for entry in mounted):
        return service
    container = dataclasses.replace(container, placeholders=True)
    return dataclasses.replace(service, task=dataclasses.replace(service.task, container=container))


def _parse_platforms(placement: Json) -> tuple[str, ...]:
    """Return the image's platforms, which `docker` looks up and Compose has no key for."""
    platforms = get_objects(placement, "Platforms")
    names = (
        (get_string(platform, "OS"), get_string(platform, "Architecture")) for platform in platforms
    )
    return tuple(
        f"{system}/{IMAGE_ARCHITECTURE_BY_ENGINE_NAME.get(processor, processor)}"
        for system, processor in names
        if system not in _UNKNOWN_PLATFORM_VALUES and processor not in _UNKNOWN_PLATFORM_VALUES
    )


def apply_service_changes(
    current: ServiceSpec, spec: Json, names: ProjectResources, known: ResourceNamesBySection
) -> ServiceRequest:
    """Return the current service with the changes between its API form and the requested spec.

    Settings that Docker's API cannot express are thus preserved.

    Raises:
        DrayError: As `parse_service_request`.
    """
    wanted = parse_service_request(current.name, spec, names, known)
    reported = parse_service_request(
        current.name, service_spec_to_json(current, names), names, known
    )
    service = flag_file_templates(_merge_changes(current, reported.service, wanted.service), names)
    if service.task.container.image.reference != current.task.container.image.reference:
        service = dataclasses.replace(service, image_pin=None, image_content="")
    update = dataclasses.replace(service.update, prefers_rollback=False)  # the API reports "pause"
    services = (dataclasses.replace(service, update=update).with_explicit_updates(),)
    project = dataclasses.replace(wanted.project, services=services)
    return dataclasses.replace(wanted, project=project)


def _merge_changes[T](current: T, reported: Any, wanted: Any) -> T:
    """Return `current`, changed where the requested value differs from the reported one."""
    if reported == wanted:
        return current
    kinds = {type(current), type(reported), type(wanted)}
    if len(kinds) == 1 and dataclasses.is_dataclass(current):
        changes = {
            field.name: _merge_changes(
                getattr(current, field.name),
                getattr(reported, field.name),
                getattr(wanted, field.name),
            )
            for field in dataclasses.fields(current)
        }
        return dataclasses.replace(current, **changes)  # type: ignore[type-var]
    if kinds == {tuple}:
        versions: Any = (current, reported, wanted)
        now, before, after = versions
        if groups := _group_by_reported_entry(now, before):  # entries are added, removed and sorted
            group_by_entry = dict(zip(before, groups, strict=True))
            is_as_long = len(after) == len(before)
            return tuple(  # type: ignore[return-value]
                entry
                for at, new in enumerate(after)
                for entry in (
                    group_by_entry[new]
                    if new in group_by_entry
                    else [_merge_changes(old, before[at], new) for old in groups[at]]
                    if is_as_long and before[at] not in after
                    else [new]
                )
            )
    changed: T = wanted
    return changed


def _group_by_reported_entry(
    now: tuple[Any, ...], before: tuple[Any, ...]
) -> list[tuple[Any, ...]]:
    """Return the current entries behind each reported one; empty if that is ambiguous."""
    if len(now) == len(before):
        return [(entry,) for entry in now]
    if not all(isinstance(entry, PublishedPort) for entry in (*now, *before)):
        return []
    return [
        tuple(port for port in now if _api_port_fields(port) == _api_port_fields(reported))
        for reported in before
    ]


def _api_port_fields(port: PublishedPort) -> tuple[object, ...]:
    """Return the fields of a port that the API reports."""
    return port.target, port.published, port.protocol, port.mode, port.name


def _make_invalid_request_error(problems: tuple[Problem, ...]) -> InvalidRequest:
    return InvalidRequest("; ".join(map(_format_problem, problems[:_REPORTED_PROBLEMS_MAX])))


def _format_problem(problem: Problem) -> str:
    """Format a problem without its position, since the user never saw the generated file."""
    return str(dataclasses.replace(problem, position=None))
