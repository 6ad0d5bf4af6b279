"""Translates a service that somebody creates or updates through Docker's API."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from dray.cli.docker_api.core.answers.cluster_objects import PROCESSORS
from dray.cli.docker_api.core.answers.service_specs import service_spec
from dray.cli.docker_api.core.compose_form import ComposeForm, Known, job_counts
from dray.cli.docker_api.core.names import NO_STACK, ProjectNames
from dray.cli.docker_api.core.requests import part, parts, text, whole
from dray.cli.docker_api.core.spelling import SPELLING_LABEL, note_of
from dray.cli.docker_api.core.values import Json
from dray.compose import Loaded, LoadRequest, Problem, load
from dray.errors import InvalidRequest
from dray.model import (
    NetworkMode,
    ProjectSpec,
    PublishedPort,
    ServiceModeKind,
    ServiceSpec,
    string_map,
)

__all__ = ["WantedService", "changed_service", "new_service"]

_PATH: Final = "/request.yaml"
_PROBLEMS_MAX: Final = 5
_UNKNOWN: Final = ("", "unknown")  # of what is no image, such as an attestation
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class WantedService:
    """What is asked for.

    Attributes:
        project: The service, and what its project lacks for it.
        warnings: What of it has no effect.
    """

    project: ProjectSpec
    warnings: tuple[str, ...] = ()

    @property
    def service(self) -> ServiceSpec:
        """The service."""
        return self.project.services[0]


class _OneFile:
    """A file system with one file."""

    def __init__(self, text: str) -> None:
        self._content = text.encode()

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return the file's content."""
        return self._content[: bytes_max + 1] if path == _PATH else None

    def exists(self, path: str) -> bool:
        """Return whether it is that file."""
        return path == _PATH


def new_service(service: str, spec: Json, names: ProjectNames, known: Known) -> WantedService:
    """Return a new service.

    Args:
        service: Its name in the project.
        spec: The API's `ServiceSpec`.
        names: What its project has.
        known: What the cluster has.

    Raises:
        DrayError: It is malformed, or asks for what there is not or cannot be done.
    """
    file = ComposeForm(names, known).file(service, spec)
    request = LoadRequest((_PATH,), names.project, allow_ignored=True)
    loaded = load(request, _OneFile(json.dumps(_literal(file), ensure_ascii=False)))
    if not isinstance(loaded, Loaded):
        raise _refusal(loaded.problems)
    if loaded.refusals:
        raise _refusal(loaded.refusals)
    return WantedService(_lacking(loaded.project, spec, names), tuple(map(_words, loaded.ignored)))


def _literal(value: Any) -> Any:
    """Return a part of a Compose file in which dollar signs are no variables: those are filled in.

    Keys have none.
    """
    match value:
        case str():
            return value.replace("$", "$$")
        case dict():
            return {key: _literal(each) for key, each in value.items()}
        case list():
            return [_literal(each) for each in value]
        case _:
            return value


def _lacking(project: ProjectSpec, spec: Json, names: ProjectNames) -> ProjectSpec:
    """Return a project with only that beside its service which the stored one lacks."""
    (service,) = project.services
    task = service.task
    asked = part(spec, "TaskTemplate")
    is_alone = not asked.get("Networks") and not spec.get("Networks")
    if is_alone and task.network_mode is NetworkMode.CLUSTER:  # Compose attaches the default one
        service = dataclasses.replace(service, task=dataclasses.replace(task, networks=()))
    if platforms := _platforms(part(asked, "Placement")):
        placement = dataclasses.replace(service.placement, platforms=platforms)
        service = dataclasses.replace(service, placement=placement)
    if service.mode.kind is ServiceModeKind.REPLICATED_JOB:
        at_once, completions = job_counts(part(spec, "Mode"))
        parallel_max = at_once if at_once < completions else 0
        mode = dataclasses.replace(service.mode, parallel_max=parallel_max)
        service = dataclasses.replace(service, mode=mode)
    if force := whole(asked, "ForceUpdate"):
        service = dataclasses.replace(service, task=dataclasses.replace(service.task, force=force))
    if names.project == NO_STACK and (
        note := note_of(spec, service_spec(service, names, with_defaults=True))
    ):
        labels = string_map({**dict(service.labels), SPELLING_LABEL: note})
        service = dataclasses.replace(service, labels=labels)
    used = {each.network for each in service.task.networks}
    return dataclasses.replace(
        project,
        services=(service,),
        networks=tuple(
            each for each in project.networks if each.key in used and each.key not in names.networks
        ),
        volumes=tuple(each for each in project.volumes if each.key not in names.volumes),
        configs=tuple(each for each in project.configs if each.key not in names.configs),
        secrets=tuple(each for each in project.secrets if each.key not in names.secrets),
    )


def _platforms(placement: Json) -> tuple[str, ...]:
    """Return what an image runs on: `docker` asks its registry, and Compose has no key for it."""
    told = parts(placement, "Platforms")
    names = ((text(each, "OS"), text(each, "Architecture")) for each in told)
    return tuple(
        f"{system}/{PROCESSORS.get(processor, processor)}"
        for system, processor in names
        if system not in _UNKNOWN and processor not in _UNKNOWN
    )


def changed_service(
    current: ServiceSpec, spec: Json, names: ProjectNames, known: Known
) -> WantedService:
    """Return a service with what differs between what the API tells of it and what is asked for.

    So everything stays that dray has and Docker has no words for.

    Raises:
        DrayError: As `new_service`.
    """
    wanted = new_service(current.name, spec, names, known)
    told = new_service(current.name, service_spec(current, names), names, known)
    service = _merged(current, told.service, wanted.service)
    project = dataclasses.replace(wanted.project, services=(service,))
    return dataclasses.replace(wanted, project=project)


def _merged(current: _T, told: Any, wanted: Any) -> _T:
    """Return the current value, changed where what is wanted differs from what was told."""
    if told == wanted:
        return current
    kinds = {type(current), type(told), type(wanted)}
    if len(kinds) == 1 and dataclasses.is_dataclass(current):
        changes = {
            field.name: _merged(
                getattr(current, field.name), getattr(told, field.name), getattr(wanted, field.name)
            )
            for field in dataclasses.fields(current)
        }
        return dataclasses.replace(current, **changes)  # type: ignore[type-var]
    if kinds == {tuple}:
        each: Any = (current, told, wanted)
        now, before, after = each
        if groups := _told_as(now, before):  # entries are added, removed and sorted
            own = dict(zip(before, groups, strict=True))
            is_as_long = len(after) == len(before)
            return tuple(  # type: ignore[return-value]
                entry
                for at, new in enumerate(after)
                for entry in (
                    own[new]
                    if new in own
                    else [_merged(old, before[at], new) for old in groups[at]]
                    if is_as_long and before[at] not in after
                    else [new]
                )
            )
    changed: _T = wanted
    return changed


def _told_as(now: tuple[Any, ...], before: tuple[Any, ...]) -> list[tuple[Any, ...]]:
    """Return the current entries behind each that was told; nothing: that is not clear."""
    if len(now) == len(before):
        return [(each,) for each in now]
    if not all(isinstance(each, PublishedPort) for each in (*now, *before)):
        return []
    return [tuple(each for each in now if _port(each) == _port(told)) for told in before]


def _port(port: PublishedPort) -> tuple[object, ...]:
    """Return what the API tells of a port."""
    return port.target, port.published, port.protocol, port.mode, port.name


def _refusal(problems: tuple[Problem, ...]) -> InvalidRequest:
    return InvalidRequest("; ".join(map(_words, problems[:_PROBLEMS_MAX])))


def _words(problem: Problem) -> str:
    """Return a problem without its place in a file that nobody has seen."""
    return str(dataclasses.replace(problem, position=None))
