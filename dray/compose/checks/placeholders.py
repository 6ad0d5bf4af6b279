"""Validates Swarm placeholders, such as `{{.Task.Slot}}`, before any task is placed.

They are expanded as on a node, for the first, second and last task of each service. Node names are
unknown here, so the shortest possible name is used: a value that is too long then is too long
everywhere.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeAlias

from dray.model import (
    GLOBAL_KINDS,
    ConfigSpec,
    ContainerSpec,
    FileMount,
    MountKind,
    ProjectSpec,
    SecretSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.names import ID_LENGTH
from dray.templates.swarm import (
    Path,
    PlaceholderValues,
    TemplateProblem,
    TemplateProblems,
    called_file_functions,
    expand_container,
    expand_file_content,
    expand_volume,
    has_placeholders,
)

_DUMMY_ID: Final = "a" * ID_LENGTH
# Budget of config and secret characters to expand (a few seconds of work), and the fixed cost per
# file. Nodes find errors beyond it.
_EXPANSION_BUDGET_CHARACTERS: Final = 8_388_608
_BUDGET_COST_PER_FILE: Final = 4_096

_ConfigOrSecret: TypeAlias = ConfigSpec | SecretSpec


def find_placeholder_errors(project: ProjectSpec) -> Iterator[tuple[Path, TemplateProblem]]:
    """Yield the first placeholder error of each path in the project."""
    errors: TemplateProblems = {}
    volumes = {volume.key: volume for volume in project.volumes}
    files: dict[tuple[str, str], _ConfigOrSecret] = {
        **{("configs", config.key): config for config in project.configs},
        **{("secrets", secret.key): secret for secret in project.secrets},
    }
    budget_used = 0
    for service in project.services:
        container = service.task.container
        mounted = _mounted_volumes(container, volumes)
        templates = [
            key for key in _mounted_file_paths(container) if _is_file_template(files.get(key))
        ]
        if not container.placeholders:
            errors |= _check_placeholders_flag(service, mounted, templates)
            continue
        for values in _sample_task_placeholders(project.name, service):
            new_errors: TemplateProblems = {}
            filled = expand_container(container, values, new_errors)
            _add_errors_with_prefix(errors, ("services", service.name), new_errors)
            for volume in mounted:
                new_errors = {}
                expand_volume(volume, values, new_errors)
                _add_errors_with_prefix(errors, ("volumes", volume.key), new_errors)
            for path in templates:
                budget_used += _BUDGET_COST_PER_FILE + len(files[path].content)
                if budget_used <= _EXPANSION_BUDGET_CHARACTERS:
                    _add_errors_with_prefix(
                        errors, path, _check_file_template(files[path], files, filled, values)
                    )
    yield from errors.items()


def _add_errors_with_prefix(
    errors: TemplateProblems, prefix: Path, new_errors: TemplateProblems
) -> None:
    """Add errors below a path prefix, keeping the first error of each path."""
    for path, error in new_errors.items():
        errors.setdefault((*prefix, *path), error)


def _mounted_volumes(
    container: ContainerSpec, volumes: Mapping[str, VolumeSpec]
) -> list[VolumeSpec]:
    sources = [mount.source for mount in container.mounts if mount.kind is MountKind.VOLUME]
    return [volumes[source] for source in sources if source in volumes]


def _mounted_file_paths(container: ContainerSpec) -> Iterable[tuple[str, str]]:
    """Return the paths of the configs and secrets that a container mounts."""
    return (
        *(("configs", config.source) for config in container.configs),
        *(("secrets", secret.source) for secret in container.secrets),
    )


def _is_file_template(entry: _ConfigOrSecret | None) -> bool:
    return entry is not None and bool(entry.template_driver) and not entry.external


def _check_placeholders_flag(
    service: ServiceSpec, mounted: Iterable[VolumeSpec], templates: Iterable[tuple[str, str]]
) -> TemplateProblems:
    """Report the templates that a service uses although its `placeholders` flag is unset.

    The loader sets that flag; other programs may forget it.
    """
    named = [
        ("volumes", volume.key)
        for volume in mounted
        if not volume.external and volume.driver in ("", "local") and has_placeholders(volume.name)
    ]
    return {
        ("services", service.name, section): TemplateProblem(
            f"{key} is a template", "set `placeholders` of the container"
        )
        for section, key in (*named, *templates)
    }


def _sample_task_placeholders(project: str, service: ServiceSpec) -> Iterator[PlaceholderValues]:
    """Yield placeholder values for some sample tasks of a service."""
    last = max(service.replicas_most, 1)
    slots = [0] if service.mode.kind in GLOBAL_KINDS else sorted({1, min(2, last), last})
    for slot in slots:
        yield PlaceholderValues(
            project,
            service.name,
            service.labels,
            slot=slot,
            task_id=_DUMMY_ID,
            node_id=_DUMMY_ID,
            node_name="n",
            architecture="x86_64",
        )


def _check_file_template(
    entry: _ConfigOrSecret,
    files: Mapping[tuple[str, str], _ConfigOrSecret],
    container: ContainerSpec,
    values: PlaceholderValues,
) -> TemplateProblems:
    """Return the errors from expanding a config or secret for a task that mounts it."""
    contents: dict[str, dict[str, bytes]] = {}
    mounts: dict[str, tuple[FileMount, ...]] = {
        "secret": container.secrets,
        "config": container.configs,
    }
    functions = called_file_functions(entry.content)
    for function, mounted in mounts.items():
        paths = ((f"{function}s", mount.source) for mount in mounted)
        used = [files[path] for path in paths if path in files]
        if function in functions and any(file.external for file in used):
            return {}  # its inputs are only in the cluster
        contents[function] = {file.key: file.content for file in used}
    filled = expand_file_content(
        values, container, entry.content, contents["secret"], contents["config"]
    )
    return {(): filled} if isinstance(filled, TemplateProblem) else {}
