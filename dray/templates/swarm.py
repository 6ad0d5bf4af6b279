"""Expands Swarm's placeholders, such as `{{.Task.Slot}}`, in a task's container spec.

The same code validates a Compose file, with dummy task values, and creates a container. As in Swarm
(`template` in moby/swarmkit), placeholders work only in `hostname`, the values of `environment`,
mounts, volumes, and configs and secrets with `template_driver: golang`.

Two differences from Swarm: `env` in a config returns the expanded value that the container sees;
and an environment variable that is not a Swarm template stays unchanged, since Compose files use
those to pass templates to other programs.

Only containers with `ContainerSpec.placeholders` set are expanded. In specs from earlier releases,
or from programs that do not set it, `{{` is ordinary text.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias
lazy import hashlib

from dray.model import ContainerSpec, EnvVar, Mount, StringMap, VolumeSpec, string_map
from dray.names import ID_BYTES, id_text
from dray.templates.errors import TemplateError
lazy from dray.templates.functions import BUILTIN_FUNCTIONS, StructValue, Value

if TYPE_CHECKING:
    from dray.templates.syntax import Template


STANDALONE_SERVICES_PROJECT: Final = "no-stack"
"""The project of services from `docker service create` and the like, which have no stack."""

REPLICA_VOLUME_SUFFIX: Final = '{{if ne .Task.Slot "1"}}-{{.Task.Slot}}{{end}}'
"""Suffix of a per-replica volume's name; empty for the first replica."""

HOSTNAME_BYTES_MAX: Final = 64  # Linux' HOST_NAME_MAX
VOLUME_NAME_BYTES_MAX: Final = 255  # Docker makes a directory of that name
FILE_TEMPLATE_FUNCTIONS: Final = ("env", "secret", "config")

_VOLUME_NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_SWARM_FIELD_PATTERN: Final = re.compile(r"\.(Node|Service|Task)\b")
_CACHEABLE_LENGTH_MAX: Final = 1_024  # characters
_EXCERPT_LENGTH_MAX: Final = 60  # characters of an action in a message

Path: TypeAlias = "tuple[str | int, ...]"


class TemplateProblem(NamedTuple):
    """A template error and a hint."""

    message: str
    hint: str = ""

    def __str__(self) -> str:
        """Return both in one line."""
        return f"{self.message} ({self.hint})" if self.hint else self.message


TemplateProblems: TypeAlias = dict[Path, TemplateProblem]
"""Errors by Compose key path."""


@dataclass(frozen=True, slots=True)
class PlaceholderValues:
    """The values of the placeholders for one task.

    Attributes:
        labels: Labels of the service (`deploy.labels`).
        slot: Number of the replica; 0 for a service with a task on every node.
        os: Its operating system, "linux".
        architecture: Its processor as the kernel and Swarm call it, "x86_64".
    """

    project: str
    service: str
    labels: StringMap = ()
    slot: int = 0
    task_id: str = ""
    node_id: str = ""
    node_name: str = ""
    os: str = "linux"
    architecture: str = ""

    @property
    def root_value(self) -> StructValue:
        """The template's root value, `.`.

        A service is called `shop_web`, as Swarm calls it: that name is unique in the cluster, and
        dashboards and scripts that came from Swarm look for it.
        """
        name = swarm_service_name(self.project, self.service)
        slot_name = str(self.slot) if self.slot else self.node_id
        platform = StructValue(OS=self.os, Architecture=self.architecture)
        return StructValue(
            Service=StructValue(
                ID=swarm_service_id(self.project, self.service), Name=name, Labels=dict(self.labels)
            ),
            Node=StructValue(ID=self.node_id, Hostname=self.node_name, Platform=platform),
            Task=StructValue(
                ID=self.task_id, Name=f"{name}.{slot_name}.{self.task_id}", Slot=slot_name
            ),
        )


_DUMMY_PLACEHOLDERS: Final = PlaceholderValues("project", "service", slot=1)


def swarm_service_name(project: str, service: str) -> str:
    """Return what Swarm calls a service."""
    return service if project == STANDALONE_SERVICES_PROJECT else f"{project}_{service}"


def swarm_service_id(project: str, service: str) -> str:
    """Return an id that a service keeps as long as its name."""
    return id_text(hashlib.sha256(f"{project}/{service}".encode()).digest()[:ID_BYTES])


def has_placeholders(text: str | None) -> bool:
    """Return whether a string may be a template."""
    return text is not None and "{{" in text


def expand_placeholders(
    text: str, root: StructValue, functions: Mapping[str, Callable[..., Value]] | None = None
) -> str | TemplateProblem:
    """Return a string with its placeholders filled in.

    Args:
        functions: Functions beside those of the language.
    """
    if not has_placeholders(text):
        return text
    try:
        template = _parse_template(text, tuple(functions or ()))
        _check_fields_exist(template, root)
        from dray.templates.execute import render_template

        return render_template(template, root, functions)
    except TemplateError as fault:
        return TemplateProblem(f"{_error_prefix(text, fault.offset)}{fault.message}", fault.hint)


def _parse_template(text: str, functions: tuple[str, ...] = ()) -> Template:
    if (
        functions or len(text) > _CACHEABLE_LENGTH_MAX
    ):  # file content, possibly secret, or a rare long one
        from dray.templates.syntax import parse

        return parse(text, (*BUILTIN_FUNCTIONS, *functions))
    return _parse_cached(text)


@lru_cache(maxsize=256)
def _parse_cached(text: str) -> Template:
    from dray.templates.syntax import parse

    return parse(text, BUILTIN_FUNCTIONS)


def _check_fields_exist(template: Template, root: StructValue) -> None:
    """Refuse unknown fields also where this task does not need them."""
    for path, at in template.offsets_by_field_path.items():
        value: Value = root
        shown = ""
        for name in path:
            if not isinstance(value, StructValue):
                break
            try:
                value = value.get_field(name, shown)
            except TemplateError as fault:
                raise TemplateError(fault.message, fault.hint, at) from None
            shown = f"{shown}.{name}"


def _error_prefix(text: str, at: int) -> str:
    """Return an error prefix: the action, and its line in a multi-line template."""
    if at < 0:
        return ""
    end = text.find("}}", at)
    action = text[at:] if end < 0 else text[at : end + 2]
    action = " ".join(action.split())
    action = action if len(action) <= _EXCERPT_LENGTH_MAX else f"{action[:_EXCERPT_LENGTH_MAX]}…"
    line = f"its line {text.count(chr(10), 0, at) + 1}, " if "\n" in text.rstrip("\n") else ""
    return f"{line}{action}: "


class ValueScope(enum.Enum):
    """Which tasks share the same expanded value of a template."""

    SERVICE = 1
    """All tasks of a service."""
    SLOT = 2
    """Successive tasks of one slot."""
    TASK = 3
    """The tasks of one node, or no two tasks."""


def value_scope(text: str) -> ValueScope:
    """Return which tasks share the same expanded value of a template."""
    if not has_placeholders(text):
        return ValueScope.SERVICE
    try:
        fields = _parse_template(text).offsets_by_field_path
    except TemplateError:
        return ValueScope.TASK
    varying = {path for path in fields if path[:1] != ("Service",)}
    if varying - {("Task", "Slot")}:
        return ValueScope.TASK
    return ValueScope.SLOT if varying else ValueScope.SERVICE


def could_expand_to(template: str, text: str) -> bool:
    """Return whether a string could be an expansion of a template.

    Each `{{…}}` matches anything.
    """
    if not has_placeholders(template):
        return template == text
    try:
        nodes = _parse_template(template).nodes
    except TemplateError:
        return template == text
    literals = [""]
    for node in nodes:
        if isinstance(node, str):
            literals[-1] += node
        else:
            literals.append("")
    first, *others = literals
    if not others:
        return text == first
    *between, last = others
    at = len(first)
    for piece in between:
        offset = text.find(piece, at)
        if offset < 0:
            return False
        at = offset + len(piece)
    return text.startswith(first) and text.endswith(last) and at + len(last) <= len(text)


# ---- what a task runs ----------------------------------------------------------------------------


def container_has_placeholders(container: ContainerSpec, volumes: Iterable[VolumeSpec]) -> bool:
    """Return whether a container has placeholders, apart from those in configs and secrets.

    Args:
        volumes: The volumes that it mounts.
    """
    return (
        has_placeholders(container.hostname)
        or any(_is_env_value_template(variable.value) for variable in container.environment)
        or any(map(_is_mount_template, container.mounts))
        or any(map(_is_volume_template, volumes))
    )


def _is_env_value_template(text: str | None) -> bool:
    if text is None or not has_placeholders(text):
        return False
    return _uses_swarm_fields(text) or isinstance(
        expand_placeholders(text, _DUMMY_PLACEHOLDERS.root_value), str
    )


def expand_container(
    container: ContainerSpec, values: PlaceholderValues, errors: TemplateProblems
) -> ContainerSpec:
    """Return a container with its placeholders expanded; invalid ones are left unchanged.

    Args:
        errors: Receives every error, by its path below the service.
    """
    if not container.placeholders:
        return container
    root = values.root_value
    hostname = container.hostname
    if hostname is not None and has_placeholders(hostname):
        hostname = _expand_or_record_error(hostname, root, ("hostname",), errors)
        size_bytes = len(hostname.encode())
        if size_bytes > HOSTNAME_BYTES_MAX and hostname != container.hostname:
            message = f"{hostname!r} has {size_bytes} bytes; the limit is {HOSTNAME_BYTES_MAX}"
            errors["hostname",] = TemplateProblem(message, "shorten it")
    return replace(
        container,
        hostname=hostname,
        environment=tuple(
            _expand_env_variable(variable, root, errors) for variable in container.environment
        ),
        mounts=tuple(
            _expand_mount(mount, root, ("volumes", index), errors)
            for index, mount in enumerate(container.mounts)
        ),
    )


def _is_mount_template(mount: Mount) -> bool:
    labels = mount.volume.labels if mount.volume else ()
    texts = (mount.source, mount.target, *(text for _, text in labels))
    return any(map(has_placeholders, texts))


def _expand_or_record_error(
    text: str, root: StructValue, path: Path, errors: TemplateProblems
) -> str:
    result = expand_placeholders(text, root)
    if isinstance(result, TemplateProblem):
        errors[path] = result
        return text
    return result


def _expand_env_variable(variable: EnvVar, root: StructValue, errors: TemplateProblems) -> EnvVar:
    text = variable.value
    if text is None or not has_placeholders(text):
        return variable
    result = expand_placeholders(text, root)
    if isinstance(result, TemplateProblem):
        if _uses_swarm_fields(text):  # else it is meant for the program
            errors["environment", variable.name] = result
        return variable
    return EnvVar(variable.name, result)


def _uses_swarm_fields(text: str) -> bool:
    """Return whether a template refers to `.Node`, `.Service` or `.Task`, validly or not."""
    actions = (piece.partition("}}")[0] for piece in text.split("{{")[1:])
    return any(_SWARM_FIELD_PATTERN.search(action) for action in actions)


def _expand_mount(mount: Mount, root: StructValue, path: Path, errors: TemplateProblems) -> Mount:
    if not _is_mount_template(mount):
        return mount
    options = mount.volume and replace(
        mount.volume,
        labels=_expand_map_values(mount.volume.labels, root, (*path, "volume", "labels"), errors),
    )
    return replace(
        mount,
        source=_expand_or_record_error(mount.source, root, (*path, "source"), errors),
        target=_expand_or_record_error(mount.target, root, (*path, "target"), errors),
        volume=options,
    )


def _expand_map_values(
    values: StringMap, root: StructValue, path: Path, errors: TemplateProblems
) -> StringMap:
    return string_map(
        {key: _expand_or_record_error(text, root, (*path, key), errors) for key, text in values}
    )


def _is_volume_template(volume: VolumeSpec) -> bool:
    texts = (volume.name, *dict(volume.driver_opts).values(), *dict(volume.labels).values())
    return any(map(has_placeholders, texts))


def expand_volume(
    volume: VolumeSpec, values: PlaceholderValues, errors: TemplateProblems
) -> VolumeSpec:
    """Return a volume with its placeholders expanded; invalid ones are left unchanged.

    Args:
        volume: A volume that a task mounts.
        errors: Receives every error, by its path below the volume.
    """
    if not _is_volume_template(volume):
        return volume
    root = values.root_value
    name = _expand_or_record_error(volume.name, root, ("name",), errors)
    if name != volume.name:
        is_name = _VOLUME_NAME_PATTERN.fullmatch(name) or volume.driver not in ("", "local")
        if not is_name or len(name.encode()) > VOLUME_NAME_BYTES_MAX:
            message = f"{name[:100]!r} is not a valid volume name"
            hint = "use 2 to 255 letters, digits, '_', '.' and '-', a letter or digit first"
            errors["name",] = TemplateProblem(message, hint)
    return replace(
        volume,
        name=name,
        driver_opts=_expand_map_values(volume.driver_opts, root, ("driver_opts",), errors),
        labels=_expand_map_values(volume.labels, root, ("labels",), errors),
    )


# ---- configs and secrets -------------------------------------------------------------------------


def called_file_functions(content: bytes) -> frozenset[str]:
    """Return which of `FILE_TEMPLATE_FUNCTIONS` a template of a config or secret calls."""
    try:
        called = _parse_template(_decode(content), FILE_TEMPLATE_FUNCTIONS).called_functions
    except TemplateError:
        return frozenset()
    return called & frozenset(FILE_TEMPLATE_FUNCTIONS)


def expand_file_content(
    values: PlaceholderValues,
    container: ContainerSpec,
    content: bytes,
    secrets: Mapping[str, bytes],
    configs: Mapping[str, bytes],
) -> bytes | TemplateProblem:
    """Return the content of a config or secret with its placeholders filled in.

    Args:
        container: What the task runs, filled in.
        secrets: Contents that `secret` gives, by their key in the project; as stored.
        configs: The same for `config`.
    """
    variables = {variable.name: variable.value or "" for variable in container.environment}

    def env(*names: Value) -> str:
        return variables.get(_single_name_argument(names), "")

    def secret(*names: Value) -> str:
        sources = {
            name: secret.source
            for secret in container.secrets
            for name in _names_of_mounted_file(secret.target)
        }
        return _decode(_mounted_content(_single_name_argument(names), "secret", sources, secrets))

    def config(*names: Value) -> str:
        sources = {
            name: config.source
            for config in container.configs
            for name in _names_of_mounted_file(config.target)
        }
        return _decode(_mounted_content(_single_name_argument(names), "config", sources, configs))

    functions = dict(zip(FILE_TEMPLATE_FUNCTIONS, (env, secret, config), strict=True))
    filled = expand_placeholders(_decode(content), values.root_value, functions)
    return (
        filled if isinstance(filled, TemplateProblem) else filled.encode(errors="surrogateescape")
    )


def _decode(content: bytes) -> str:
    return content.decode(errors="surrogateescape")


def _single_name_argument(values: tuple[Value, ...]) -> str:
    if len(values) != 1 or not isinstance(values[0], str):
        raise TemplateError("needs one name")
    return values[0]


def _names_of_mounted_file(target: str) -> tuple[str, ...]:
    """Return the names of a mounted file in a template: its path and its short name."""
    return (target, target.removeprefix("/run/secrets/").removeprefix("/"))


def _mounted_content(
    name: str, kind: str, sources: Mapping[str, str], contents: Mapping[str, bytes]
) -> bytes:
    if name not in sources:
        raise TemplateError(f"the service mounts no {kind} as {name!r}", f"add it under {kind}s:")
    return contents.get(sources[name], b"")  # a missing one is reported elsewhere
