"""Adds to a project's parts what a node needs to stand in for `docker compose`."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.compose_names import resolve_source_file
from dray.model import ProjectParts, ProjectSource, ServiceKey, StringMap, VolumeSpec, string_map
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Takeover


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
            import_labels=_build_project_labels(takeover, record.source),
        )
    has_names = bool(record and record.source and record.source.has_compose_names)
    volumes = tuple(_add_labels(volume, parts.project) for volume in parts.volumes)
    return replace(parts, volumes=volumes, has_compose_names=has_names)


def _build_project_labels(takeover: Takeover, source: ProjectSource | None) -> StringMap:
    """Return the labels by which scripts find a project's containers and files.

    Compose before 2.16 takes containers with them for its own, so they need the plugin.
    """
    if not takeover.has_plugin:
        return ()
    prefix, source = "com.docker.compose.project", source or ProjectSource()
    labels = {prefix: takeover.project}
    if directory := takeover.directory:
        labels[f"{prefix}.working_dir"] = directory
        for key, names in (("config_files", source.files), ("environment_file", source.env_files)):
            if names:
                paths = (resolve_source_file(directory, name) for name in names)
                labels[f"{prefix}.{key}"] = ",".join(paths)
    return string_map(labels)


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
