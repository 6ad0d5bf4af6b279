"""Finds the services whose spec mounts a volume, whether or not they have a container now."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import JOB_KINDS, MountKind, ServiceKey, ServiceRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.templates.swarm import could_expand_to, has_placeholders
from dray.views import StoredVolume

__all__ = ["with_mounting_services"]

_SERVICES_PER_VOLUME_MAX: Final = 10


def with_mounting_services(
    snapshot: Snapshot, volumes: Iterable[StoredVolume]
) -> tuple[StoredVolume, ...]:
    """Return a node's volumes with `mounted_by`; stale copies must be marked already."""
    names = {
        (project, volume.key): volume.name
        for project, record in snapshot.projects.items()
        for volume in record.spec.volumes
    }
    by_name: defaultdict[str, set[str]] = defaultdict(set)
    by_key: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for record in snapshot.services.values():
        for mount in record.spec.task.container.mounts if record.spec.dray.run is None else ():
            key = (record.project, mount.source)
            if mount.kind is MountKind.VOLUME and key in names:
                services = by_key[key] if has_placeholders(names[key]) else by_name[names[key]]
                services.add(_describe_service(record))

    def find_services(volume: StoredVolume) -> tuple[str, ...]:
        if volume.is_stale:  # no service starts on it
            return ()
        services = by_name[volume.name] | _find_stopped_owner(snapshot, volume)
        # A template alone would match too much: `shop_data{{.Task.Slot}}` fits `shop_database`.
        key = (volume.project, volume.key)
        if key in by_key and could_expand_to(names[key], volume.name):
            services |= by_key[key]
        return tuple(sorted(services)[:_SERVICES_PER_VOLUME_MAX])

    return tuple(replace(volume, mounted_by=find_services(volume)) for volume in volumes)


def _find_stopped_owner(snapshot: Snapshot, volume: StoredVolume) -> set[str]:
    """Return an anonymous volume's service if it is stopped; a running one shows in `users`."""
    key = parse_anonymous_key(volume.key)
    record = snapshot.services.get(ServiceKey(volume.project, key.service)) if key else None
    return {_describe_service(record)} if record and record.spec.mode.is_off else set()


def _describe_service(record: ServiceRecord) -> str:
    name = f"{record.project}/{record.spec.name}"
    if record.spec.mode.kind in JOB_KINDS:
        return f"{name} (job)"
    return f"{name} (stopped)" if record.spec.is_stopped else name
