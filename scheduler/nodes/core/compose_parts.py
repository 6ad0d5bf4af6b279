"""Adds to a project's parts what a node needs to stand in for `docker compose`."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import ProjectParts, ServiceKey, VolumeSpec, string_map
from dray.scheduler.store.core.snapshot import Snapshot


def add_compose_parts(snapshot: Snapshot, parts: ProjectParts) -> ProjectParts:
    """Return parts with a project's import, and with Compose's labels on its volumes."""
    record = snapshot.projects.get(parts.project)
    if takeover := snapshot.takeovers.get(parts.project):
        parts = replace(parts, imported_hostnames=takeover.hostnames)
    if record and takeover and not takeover.is_given_back:
        keys = (ServiceKey(parts.project, counter.service) for counter in record.counters)
        parts = replace(
            parts,
            import_node_id=takeover.node_id,
            import_directory=takeover.directory,
            import_services=tuple(key.service for key in keys if key in snapshot.services),
        )
    has_names = bool(record and record.source and record.source.has_compose_names)
    volumes = tuple(_add_labels(volume, parts.project) for volume in parts.volumes)
    return replace(parts, volumes=volumes, has_compose_names=has_names)


def _add_labels(volume: VolumeSpec, project: str) -> VolumeSpec:
    """Label a plain named volume, as backup tools expect.

    `docker compose -p NAME down -v` deletes every unused volume with these labels. A node keeps a
    plain volume in use while its project is deployed. It cannot do that for other drivers and
    options, and Compose would never delete a `./path`.
    """
    is_plain = volume.driver in ("", "local") and not volume.driver_opts
    is_named = not (volume.external or volume.local or parse_anonymous_key(volume.key))
    if not (is_plain and is_named):
        return volume
    labels = {"com.docker.compose.project": project, "com.docker.compose.volume": volume.key}
    return replace(volume, labels=string_map(dict(volume.labels) | labels))
