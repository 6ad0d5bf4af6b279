"""Compares two project specs: which services change, and which Compose keys caused it.

`effects` defines what a change of each field does to running tasks. Changes are named by their
Compose path: `services.web.image`.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from dray.cluster.confidential import hide_confidential, is_confidential
from dray.cluster.directories import is_directory_key
from dray.cluster.simple_keys import SIMPLE_KEYS
from dray.compose.changes.effects import TaskImpact, find_change_rule
from dray.data.retention import describe_retention
from dray.images import abbreviate_digests
from dray.model import (
    Affinity,
    BackupPolicy,
    EnvVar,
    FileMount,
    IngressRoute,
    Mount,
    MountKind,
    PortProtocol,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ServiceExtensions,
    ServiceSpec,
    SetOptions,
    VolumeSpec,
)
from dray.units import format_bytes, format_cpus, format_duration
from dray.utils.secret_text import HIDDEN
from dray.views.text import RESTART_PATH

CONTENT_PATH_PATTERN: Final = re.compile(r"(configs|secrets)\..+\.content")


class ServiceEffect(enum.Enum):
    """What a change means for a service."""

    CREATED = 1
    REMOVED = 2
    REPLACED = 3
    """Its containers are replaced."""
    UPDATED = 4
    """Changed in place: no container is touched."""


@dataclass(frozen=True, slots=True)
class Change:
    """One changed Compose key.

    Attributes:
        path: Which key, in Compose's words: "services.web.deploy.replicas".
        before: Its previous value, for display; empty: it was not set.
        after: Its value after.
        masked: Both without their confidential parts; empty: neither has any.
    """

    path: str
    before: str
    after: str
    masked: tuple[str, str] = dataclasses.field(default=("", ""), compare=False)

    def __str__(self) -> str:
        """Return the change as one line for people."""
        before, after = self.masked if any(self.masked) else (self.before, self.after)
        return f"{self.path}: {before or 'not set'} → {after or 'not set'}"


@dataclass(frozen=True, slots=True)
class ServiceDiff:
    """The effect on one service, and its changes, those that replace tasks first."""

    service: str
    effect: ServiceEffect
    changes: tuple[Change, ...] = ()


@dataclass(frozen=True, slots=True)
class ProjectDiff:
    """The differences between two versions of a project.

    Attributes:
        services: Services that change, sorted by name.
        changes: Changes beside the services: networks, volumes, configs, secrets, the project.
    """

    services: tuple[ServiceDiff, ...] = ()
    changes: tuple[Change, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether nothing changes."""
        return not self.services and not self.changes


# Model fields whose Compose key is another one: by path within a service, longest first.
_COMPOSE_KEYS_BY_ITEM_FIELD: Final = {
    "gateway_priority": "gw_priority",
    "kind": "type",
    "published_end": "published",
}
_COMPOSE_KEYS_BY_ROUTE_FIELD: Final = {"body_bytes_max": "body_max", "timeout_s": "timeout"}
_COMPOSE_KEYS_BY_BACKUP_FIELD: Final = {
    "target": "to",
    "pause_s": "pause",
    "is_consistent": "consistent",
    "hook_timeout_s": "hook_timeout",
}
_COMPOSE_PATHS_BY_REPLICATION_FIELD: Final = {
    "copies": "x-dray.copies",
    "has_explicit_single_copy": "x-dray.copies",
    "replication_interval_s": "x-dray.every",
    "has_explicit_interval": "x-dray.every",
}
# By the field that marks a default as written in the file: the value's field, and its text.
_SPELLED_OUT_DEFAULTS: Final = {
    "has_explicit_single_copy": ("copies", "1"),
    "has_explicit_interval": ("replication_interval_s", "15s"),
}
_ROUTE_ADDRESS_FIELDS: Final = frozenset({"scheme", "host", "path", "port"})
_COMPOSE_PATHS_BY_MODEL_PATH: Final = {
    **{f"task.container.{key.field}": name for name, key in SIMPLE_KEYS.items()},
    "task.container.image.reference": "image",
    "task.container.image": "",
    "task.container.security": "",
    "task.container.stop_grace_s": "stop_grace_period",
    "task.container.image.pull_refresh_after_s": "pull_refresh_after",
    "task.container.limits.cpu_millis": "deploy.resources.limits.cpus",
    "task.container.limits.memory_bytes": "deploy.resources.limits.memory",
    "task.container.limits.pids": "deploy.resources.limits.pids",
    "task.container.limits.blkio": "blkio_config",
    "task.container.limits": "",
    "task.container.mounts": "volumes",
    "task.container.healthcheck.kind": "healthcheck.test",
    "task.container.healthcheck.command": "healthcheck.test",
    "task.container.healthcheck.interval_s": "healthcheck.interval",
    "task.container.healthcheck.timeout_s": "healthcheck.timeout",
    "task.container.healthcheck.start_period_s": "healthcheck.start_period",
    "task.container.healthcheck.start_interval_s": "healthcheck.start_interval",
    "task.container.engine_socket": "x-dray.docker_socket",
    "task.container.read_metrics": "x-dray.read_metrics",
    "task.container": "",
    "task.reservations.cpu_millis": "deploy.resources.reservations.cpus",
    "task.reservations.memory_bytes": "deploy.resources.reservations.memory",
    "task.reservations.disk_bytes": "x-dray.disk",
    "task.reservations.pids": "deploy.resources.limits.pids",
    "task.reservations.gpu.millis_per_gpu": "x-dray.gpu.fraction",
    "task.reservations.gpu": "x-dray.gpu",
    "task.reservations.generic": "deploy.resources.reservations.generic_resources",
    "task.reservations.devices": "deploy.resources.reservations.devices",
    "task.restart.condition": "deploy.restart_policy.condition",
    "task.restart.delay_s": "deploy.restart_policy.delay",
    "task.restart.attempts_max": "deploy.restart_policy.max_attempts",
    "task.restart.window_s": "deploy.restart_policy.window",
    "task.network_mode_target": "network_mode",
    "task.force": RESTART_PATH,
    "task": "",
    "mode.kind": "deploy.mode",
    "mode.replicas": "deploy.replicas",
    "mode.parallel_max": "deploy.mode",
    "placement.spread_over": "deploy.placement.preferences",
    "placement.replicas_per_node_max": "deploy.placement.max_replicas_per_node",
    "placement.platforms": "platform",
    "placement": "deploy.placement",
    "update.delay_s": "deploy.update_config.delay",
    "dray.skips_port_check": "x-dray.wait_for_ports",
    "update.monitor_s": "deploy.update_config.monitor",
    "update.failure_ratio_max": "deploy.update_config.max_failure_ratio",
    "update": "deploy.update_config",
    "rollback.delay_s": "deploy.rollback_config.delay",
    "rollback.monitor_s": "deploy.rollback_config.monitor",
    "rollback.failure_ratio_max": "deploy.rollback_config.max_failure_ratio",
    "rollback": "deploy.rollback_config",
    "endpoint_mode": "deploy.endpoint_mode",
    "labels": "deploy.labels",
    "dray.affinities": "x-dray.affinity",
    "dray.autoscale.replicas_min": "x-dray.autoscale.min",
    "dray.autoscale.replicas_max": "x-dray.autoscale.max",
    "dray.autoscale.cpu_percent_target": "x-dray.autoscale.cpu_percent",
    "dray.autoscale.memory_percent_target": "x-dray.autoscale.memory_percent",
    "dray.autoscale.connections_target": "x-dray.autoscale.connections",
    "dray.autoscale.requests_target": "x-dray.autoscale.requests",
    "dray.canary.pause_s": "x-dray.canary.pause",
    "dray.missed": "x-dray.schedule.missed",
    "dray.overlap": "x-dray.schedule.overlap",
    "dray.timeout_s": "x-dray.timeout",
    "dray.failover_delay_s": "x-dray.failover_delay",
    "dray.has_explicit_wait": "x-dray.volume_loss",
    "dray.member_set": "x-dray.set",
    "dray.schedule_timezone": "x-dray.schedule.timezone",
    "dray.volume_loss_max_s": "x-dray.volume_loss",
    "dray": "x-dray",
}


def diff_projects(before: ProjectSpec | None, after: ProjectSpec) -> ProjectDiff:
    """Compare two versions of a project; `before` is None for a new project.

    A service is also replaced when a network, volume, config or secret that it uses changes in a
    way that requires it: containers keep what they mounted at start.
    """
    old_services = {service.name: service for service in before.services} if before else {}
    new_services = {service.name: service for service in after.services}
    by_resource = _changes_by_resource(before, after) if before is not None else {}
    services: list[ServiceDiff] = []
    for name in sorted({*old_services, *new_services}):
        old, new = old_services.get(name), new_services.get(name)
        if old is None:
            services.append(ServiceDiff(name, ServiceEffect.CREATED))
        elif new is None:
            services.append(ServiceDiff(name, ServiceEffect.REMOVED))
        else:
            diff = _service_diff(old, new, _resource_changes_that_replace_tasks(by_resource, new))
            services += [diff] if diff is not None else []
    changes = _project_setting_changes(before, after) if before is not None else []
    changes += [change for listed in by_resource.values() for _, change in listed]
    changes += diff_backups(before.backups, after.backups) if before is not None else []
    return ProjectDiff(tuple(services), tuple(changes))


def diff_backups(before: Sequence[BackupPolicy], after: Sequence[BackupPolicy]) -> list[Change]:
    """Return the changes of backup policies, by volume; none of them touches a task."""
    old = {policy.volume: policy for policy in before}
    new = {policy.volume: policy for policy in after}
    changes: list[Change] = []
    for volume, policy in sorted((old | new).items()):
        path = policy.compose_path
        pair = old.get(volume), new.get(volume)
        if any(item is None or item.is_opt_out for item in pair):
            if pair[0] != pair[1]:
                changes.append(Change(path, _format_backup(pair[0]), _format_backup(pair[1])))
            continue
        earlier = old[volume]
        if earlier.retention != policy.retention:
            texts = describe_retention(earlier.retention), describe_retention(policy.retention)
            changes.append(Change(f"{path}.keep", *texts))
        earlier = dataclasses.replace(earlier, keep=policy.keep, keep_tiers=policy.keep_tiers)
        for field, change in _diff_values(earlier, policy, "", str):
            key = _COMPOSE_KEYS_BY_BACKUP_FIELD.get(field, change.path)
            changes.append(dataclasses.replace(change, path=f"{path}.{key}"))
    return changes


def _format_backup(policy: BackupPolicy | None) -> str:
    if policy is None or policy.is_opt_out:
        return "false" if policy else ""
    keep = describe_retention(policy.retention)
    return f"to {policy.target} (schedule: {policy.schedule}, keep: {keep})"


def diff_replication(before: VolumeSpec, after: VolumeSpec) -> list[Change]:
    """Return the changes of a volume's `copies` and `every`."""
    changes = _diff_section("volumes", (before,), (after,))
    return [change for _, field, change in changes if field in _COMPOSE_PATHS_BY_REPLICATION_FIELD]


def _service_diff(old: ServiceSpec, new: ServiceSpec, used: list[Change]) -> ServiceDiff | None:
    prefix = f"services.{new.name}"
    replacing, updating = list(used), list[Change]()
    if (change := _image_digest_change(old, new)) is not None:
        (updating if new.has_pin_of(old) else replacing).append(change)
    if (old.image_pin, old.image_content) != (new.image_pin, new.image_content):
        old = dataclasses.replace(old, image_pin=new.image_pin, image_content=new.image_content)
    for field, change in _diff_values(old, new, ""):
        shown = dataclasses.replace(change, path=f"{prefix}.{change.path}".rstrip("."))
        if change.path == "x-dray.volume_loss":  # one key for three fields
            losses = _format_volume_loss(old.dray), _format_volume_loss(new.dray)
            if losses[0] == losses[1]:  # `wait` is written out, or no longer
                losses = ("", losses[1]) if new.dray.has_explicit_wait else (losses[0], "")
            shown = Change(shown.path, *losses)
        elif field == "dray.skips_port_check":
            before, after = (_format_value(not spec.dray.skips_port_check) for spec in (old, new))
            shown = Change(shown.path, before, after)
        (replacing if _replaces_tasks(f"services.{field}") else updating).append(shown)
    updating += _diff_explicit_defaults(old, new, prefix)
    if replacing:
        return ServiceDiff(
            new.name, ServiceEffect.REPLACED, _deduplicate_by_path([*replacing, *updating])
        )
    if updating:
        return ServiceDiff(new.name, ServiceEffect.UPDATED, _deduplicate_by_path(updating))
    return None


def _diff_explicit_defaults(old: ServiceSpec, new: ServiceSpec, prefix: str) -> Iterator[Change]:
    """Yield the keys that a file now sets to Swarm's default, which differs from leaving them out.

    The reverse is no change: a revision that an older release stored looks as if it had set them.
    """
    policies = {"update": (old.update, new.update), "rollback": (old.rollback, new.rollback)}
    for name, (before, after) in policies.items():
        path = f"{prefix}.deploy.{name}_config"
        if before.has_default_order and not after.has_default_order and before.order is after.order:
            yield Change(f"{path}.order", "", "stop-first")
        is_same = before.monitor_s == after.monitor_s
        if before.has_default_monitor and not after.has_default_monitor and is_same:
            yield Change(f"{path}.monitor", "", _format_field("monitor_s", after.monitor_s))


def _format_volume_loss(extensions: ServiceExtensions) -> str:
    if extensions.volume_loss_max_s:
        return _format_field("volume_loss_max_s", extensions.volume_loss_max_s)
    return _format_value(extensions.volume_loss)


def _image_digest_change(old: ServiceSpec, new: ServiceSpec) -> Change | None:
    """Return the change of the image's digest; None: there is none, or a new tag explains it."""
    before, after = (s.image_pin.digest if s.image_pin else s.image_content for s in (old, new))
    if before == after or old.task.container.image.reference != new.task.container.image.reference:
        return None
    if not (before or new.image_pin) and old.task.force == new.task.force:
        return None  # the stored revision gets the content too
    return Change(
        f"services.{new.name}.image.digest", abbreviate_digests(before), abbreviate_digests(after)
    )


def _replaces_tasks(field: str) -> bool:
    """Return whether a change of a field replaces the tasks that it affects."""
    return find_change_rule(field).consequence in (TaskImpact.NEW_TASK, TaskImpact.REFUSED)


def _deduplicate_by_path(changes: list[Change]) -> tuple[Change, ...]:
    """Return changes by path, each path once: two fields can stand for one key."""
    by_path: dict[str, Change] = {}
    for change in changes:
        by_path.setdefault(change.path, change)
    return tuple(by_path.values())


def _resource_changes_that_replace_tasks(
    by_resource: dict[str, list[tuple[str, Change]]], service: ServiceSpec
) -> list[Change]:
    """Return changes of what a service's containers use that replace them."""
    container = service.task.container
    volumes = {m.source for m in container.mounts if m.kind is MountKind.VOLUME}
    used = [
        *(f"networks.{attachment.network}" for attachment in service.task.networks),
        *(f"configs.{name}" for name in sorted(_source_names(container.configs))),
        *(f"secrets.{name}" for name in sorted(_source_names(container.secrets))),
        *(f"volumes.{name}" for name in sorted(volumes)),
    ]
    return [
        change
        for entry in used
        for field, change in by_resource.get(entry, ())
        if _replaces_tasks(field)
        # No file declares the volume of a local directory, and its mount shows that it is new.
        if not (field == "volumes.key" and is_directory_key(entry.removeprefix("volumes.")))
    ]


def _source_names(files: tuple[FileMount, ...]) -> set[str]:
    return {file.source for file in files}


def _project_setting_changes(before: ProjectSpec, after: ProjectSpec) -> list[Change]:
    """Return the changes of the project's `x-dray` settings."""
    return [
        Change(f"x-dray.{name}", _format_value(old), _format_value(new))
        for name in ("policy", "gang", "labels")
        if (old := getattr(before, name)) != (new := getattr(after, name))
    ]


def _changes_by_resource(
    before: ProjectSpec, after: ProjectSpec
) -> dict[str, list[tuple[str, Change]]]:
    """Return the changes of networks, volumes, configs and secrets, by section and key.

    Each with the path of the model's field.
    """
    result: dict[str, list[tuple[str, Change]]] = {}
    for section in ("networks", "volumes", "configs", "secrets"):
        for key, field, change in _diff_section(
            section, getattr(before, section), getattr(after, section)
        ):
            result.setdefault(f"{section}.{key}", []).append((f"{section}.{field}", change))
    return result


def _diff_section(
    section: str, before: Sequence[Any], after: Sequence[Any]
) -> Iterator[tuple[str, str, Change]]:
    """Yield key, model field and change of every entry of a top-level section that differs."""
    old = {entry.key: entry for entry in before}
    new = {entry.key: entry for entry in after}
    for key in sorted({*old, *new}):
        path = f"{section}.{key}"
        if key not in new:
            yield key, "key", Change(path, "there", "removed")
        elif key not in old:
            yield key, "key", Change(path, "", "there")
        else:
            for field, change in _diff_values(old[key], new[key], "", str):
                below = _COMPOSE_PATHS_BY_REPLICATION_FIELD.get(field, change.path)
                if field in _SPELLED_OUT_DEFAULTS:
                    value_field, text = _SPELLED_OUT_DEFAULTS[field]
                    if getattr(old[key], value_field) == getattr(new[key], value_field):
                        texts = ("", text) if getattr(new[key], field) else (text, "")
                        yield key, field, Change(f"{path}.{below}", *texts)
                    continue
                located = dataclasses.replace(change, path=f"{path}.{below}")
                yield key, field, _hide_content(located) if change.path == "content" else located


def build_content_change(path: str) -> Change:
    """Return the change of a secret's or config's content, which shows neither value."""
    return _hide_content(Change(path, "", ""))


def _hide_content(change: Change) -> Change:
    """Return a change with its content hidden: it may be a secret."""
    return dataclasses.replace(change, before="old content", after="new content", masked=("", ""))


def compose_path_of(field: str) -> str:
    """Translate a service's model field path to its Compose path, by longest known prefix."""
    steps = field.split(".")
    for length in range(len(steps), 0, -1):
        word = _COMPOSE_PATHS_BY_MODEL_PATH.get(".".join(steps[:length]))
        if word is not None:
            return ".".join(part for part in (word, *steps[length:]) if part)
    return field


def _diff_values(
    old: Any, new: Any, field: str, words: Callable[[str], str] = compose_path_of
) -> Iterator[tuple[str, Change]]:
    """Yield the model field and the change of every value that differs below two values.

    Args:
        field: Where they are in the model.
        words: Translates a model field path to a Compose path.
    """
    if old == new:
        return
    if dataclasses.is_dataclass(old) and type(old) is type(new) and type(old) is not SetOptions:
        for model_field in filter(attrgetter("compare"), dataclasses.fields(old)):
            below = f"{field}.{model_field.name}".lstrip(".")
            pair = getattr(old, model_field.name), getattr(new, model_field.name)
            changes = _diff_values(*pair, below, words)
            if is_confidential(old, model_field.name):
                changes = ((inner, _mask_whole(change)) for inner, change in changes)
            yield from changes
        return
    path = words(field)
    if field == "dray.ingress" and (unchanged := set(old) & set(new)) != {*old, *new}:
        # Users see a shortened text, so unchanged routes could hide a change of who has access.
        old, new = (tuple(item for item in side if item not in unchanged) for side in (old, new))
    pairs_old, pairs_new = _index_by_name(old), _index_by_name(new)
    if pairs_old is None or pairs_new is None:
        yield field, _build_change(path, old, new, field=field)
        return
    if pairs_old == pairs_new:
        orders = " ".join(pairs_old), f"{' '.join(pairs_new)} (another order)"
        yield field, Change(path, *orders, masked=orders)  # only names
    for key in sorted({*pairs_old, *pairs_new}):
        items = pairs_old.get(key), pairs_new.get(key)
        for inner, change in _diff_item(*items, path, key):
            yield f"{field}.{inner}".rstrip("."), change


def _diff_item(old: Any, new: Any, parent: str, key: str) -> Iterator[tuple[str, Change]]:
    """Yield the changes of an item of a list or map, each with the item's field, if it has any."""
    if old == new:
        return
    path = f"{parent}.{key}"
    is_pair = isinstance(old, EnvVar) and isinstance(new, EnvVar)
    if is_pair or not dataclasses.is_dataclass(old) or type(old) is not type(new):
        yield "", _build_change(path, old, new)
        return
    for name, change in _diff_values(old, new, ""):
        if name == "files_digest":
            yield name, _hide_content(dataclasses.replace(change, path=path))
            continue
        word = _COMPOSE_KEYS_BY_ITEM_FIELD.get(name, change.path)
        yield name, dataclasses.replace(change, path=f"{path}.{word}")


def _index_by_name(value: Any) -> dict[str, Any] | None:
    """Index a string map or a list of named values by name; None if it is neither."""
    if not isinstance(value, tuple) or any(isinstance(item, Affinity) for item in value):
        return None  # an affinity's `target` is a kind, and no name
    result: dict[str, Any] = {}
    for item in value:
        name = next(
            (
                str(getattr(item, attribute))
                for attribute in ("network", "service", "target", "name", "kind")
                if hasattr(item, attribute)
            ),
            None,
        )
        if name is None and isinstance(item, tuple) and len(item) == 2:
            name, item = item
        if name is None or name in result:
            return None
        result[str(name)] = item
    return result


def _format_field(field: str, value: Any) -> str:
    """Format a value in Compose's units, chosen by the suffix of the field's name."""
    if isinstance(value, bool) or not isinstance(value, int | float) or value < 0:
        return _format_value(value)
    if field.endswith(("cpu_millis", "millis_per_gpu")):
        return format_cpus(int(value))
    if field.rpartition(".")[2] == "mode":
        return f"{int(value):04o}"
    if field.endswith("_bytes"):
        return format_bytes(int(value))
    return format_duration(value) if field.endswith("_s") else _format_value(value)


def _format_value(value: Any) -> str:
    """Format a value for display."""
    match value:
        case EnvVar():
            return "" if value.value is None else value.value
        case PublishedPort():
            return _format_port(value)
        case IngressRoute():
            return _format_route(value)
        case Mount(kind=MountKind.VOLUME | MountKind.BIND):
            source = f"{value.source}:" if value.source else ""
            text = f"{source}{value.target}{':ro' if value.read_only else ''}"
        case FileMount():
            text = value.source
        case SetOptions():
            text = "false" if value.is_denied else value.name or "true"
            text += (
                f" (primary: {' '.join(value.primary_command)})" if value.primary_command else ""
            )
        case None:
            return ""
        case enum.Enum():
            return value.name.lower().replace("_", "-")
        case bool():
            return "true" if value else "false"
        case tuple():
            text = " ".join(_format_value(item) for item in value)
        case _ if dataclasses.is_dataclass(value):
            text = " ".join(filter(None, _format_fields(value)))
        case _:
            text = str(value)
    return text


def _format_fields(record: Any) -> Iterator[str]:
    """Yield a record's fields. Flags and numbers are named, and their defaults are left out."""
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if not isinstance(value, int | float) or isinstance(value, enum.Enum):
            yield _format_value(value)
        elif value != field.default:
            yield f"{field.name}={_format_value(value)}"


def _format_route(route: IngressRoute) -> str:
    """Format a route with the options that are set: "https://a.test -> port 80 (grpc: true)"."""
    # Viewers read diffs. Without the salt, a fingerprint of a hash gives nothing to guess against.
    users = tuple(
        (name, f"#{hashlib.sha256(password.encode()).hexdigest()[:6]}")
        for name, password in route.users
    )
    page = route.unavailable_page.encode()
    summary = f"{len(page)} bytes #{hashlib.sha256(page).hexdigest()[:6]}" if page else ""
    route = dataclasses.replace(route, users=users, unavailable_page=summary)
    values = {field.name: getattr(route, field.name) for field in dataclasses.fields(route)}
    auth = values.pop("forward_auth")
    texts = [
        f"{_COMPOSE_KEYS_BY_ROUTE_FIELD.get(name, name)}: {_format_field(name, value)}"
        for name, value in values.items()
        if value and name not in _ROUTE_ADDRESS_FIELDS
    ]
    if auth:
        texts.append(f"forward_auth by {_format_value(auth)}")
    options = ", ".join(texts)
    return f"{route.url} -> port {route.port}" + (f" ({options})" if options else "")


def _format_port(port: PublishedPort) -> str:
    """Return a port as a file has it in one line: "127.0.0.1:8080:80/udp"."""
    published = str(port.published or "")
    if port.published_end or port.target_end:
        published += f"-{port.last_published}"
    target = f"{port.target}-{port.target_end}" if port.target_end else str(port.target)
    protocol = "" if port.protocol is PortProtocol.TCP else f"/{_format_value(port.protocol)}"
    mode = "" if port.mode is PublishMode.INGRESS else ", mode: host"
    steps = (port.host_ip, published, target)
    return ":".join(step for step in steps if step) + protocol + mode


def _build_change(path: str, old: Any, new: Any, *, field: str = "") -> Change:
    """Return the change of a model's field, or of a named item."""
    texts = _format_field(field, old), _format_field(field, new)
    # Routes are formatted with fingerprints in place of their hashes.
    hidden = (old, new) if field == "dray.ingress" else hide_confidential((old, new))
    masked = _format_field(field, hidden[0]), _format_field(field, hidden[1])
    return Change(path, *texts, ("", "") if masked == texts else masked)


def _mask_whole(change: Change) -> Change:
    """Mask the change of a confidential field."""
    if any(change.masked):
        return change
    masked = change.before and HIDDEN, change.after and HIDDEN
    return dataclasses.replace(change, masked=masked)
