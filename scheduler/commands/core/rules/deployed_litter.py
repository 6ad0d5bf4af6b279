"""Keeps the litter that an earlier release has copied, so that its absence replaces no task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from dray.cluster.litter import is_copied_litter
from dray.model import (
    ContainerSpec,
    ContentKind,
    ContentRef,
    FileMount,
    ProjectSpec,
    ServiceRecord,
    ServiceSpec,
)
from dray.scheduler.store.core.records import ProjectRecord


def keep_deployed_litter(
    record: ProjectRecord,
    before: Mapping[str, ServiceRecord],
    spec: ProjectSpec,
    contents: Sequence[ContentRef],
) -> ProjectSpec:
    """Return a project whose services keep their litter until another of their files changes."""
    stored = {(ref.kind, ref.key, ref.digest) for ref in record.contents}
    edited = {
        (ref.kind, ref.key) for ref in contents if (ref.kind, ref.key, ref.digest) not in stored
    }
    kept: set[tuple[ContentKind, str]] = set()

    def keep(service: ServiceSpec) -> ServiceSpec:
        if service.name not in before:
            return service
        old, new = before[service.name].spec.task.container, service.task.container
        litter = {target for target in _index_files(old) if is_copied_litter(old, target)}
        if not litter or new.mounts != old.mounts:
            return service
        old_files, new_files = _index_files(old), _index_files(new)
        litter_files = {target: old_files[target] for target in litter}
        if litter_files | new_files != old_files or not edited.isdisjoint(new_files.values()):
            return service
        kept.update(litter_files.values())
        configs, secrets = _merge(old.configs, new.configs), _merge(old.secrets, new.secrets)
        container = replace(new, configs=configs, secrets=secrets)
        return replace(service, task=replace(service.task, container=container))

    services = tuple(map(keep, spec.services))
    if not kept:
        return spec
    configs = {c.key: c for c in record.spec.configs if (ContentKind.CONFIG, c.key) in kept}
    configs |= {config.key: config for config in spec.configs}
    secrets = {s.key: s for s in record.spec.secrets if (ContentKind.SECRET, s.key) in kept}
    secrets |= {secret.key: secret for secret in spec.secrets}
    return replace(
        spec,
        services=services,
        configs=tuple(configs[key] for key in sorted(configs)),
        secrets=tuple(secrets[key] for key in sorted(secrets)),
    )


def _index_files(container: ContainerSpec) -> dict[str, tuple[ContentKind, str]]:
    """Return the kind and the key of each mounted config and secret, by its target."""
    configs = {file.target: (ContentKind.CONFIG, file.source) for file in container.configs}
    return configs | {file.target: (ContentKind.SECRET, file.source) for file in container.secrets}


def _merge(old: Sequence[FileMount], new: Sequence[FileMount]) -> tuple[FileMount, ...]:
    by_target = {file.target: file for file in new}
    return tuple(by_target.get(file.target, file) for file in old)
