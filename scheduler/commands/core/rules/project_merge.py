"""Merges an applied project with the entries of the stored one that must stay."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Final

from dray.model import (
    ConfigSpec,
    ContentKind,
    ContentRef,
    NetworkSpec,
    ProjectSpec,
    SecretSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.scheduler.commands.core.rules.contents import without_services_and_contents
from dray.scheduler.store.core.records import ProjectRecord

# Marks a secret that was set before a file declared it. Applies keep it, since it cannot be read.
UNDECLARED_SECRET_LABEL: Final = ("dray.undeclared", "true")


def merge_project_spec(
    record: ProjectRecord | None,
    spec: ProjectSpec,
    others: Iterable[ServiceSpec],
    *,
    has_kept: bool,
    is_partial: bool,
) -> ProjectSpec:
    """Return the project-level spec, keeping old networks, configs and secrets that are in use.

    Old volumes stay only if some services are kept; `down --volumes` removes a project's volumes.
    """
    new = without_services_and_contents(spec)
    if record is None:
        return new
    old, tasks = record.spec, [other.task for other in others]
    networks = {attachment.network for task in tasks for attachment in task.networks}
    configs = {mount.source for task in tasks for mount in task.container.configs}
    secrets = {mount.source for task in tasks for mount in task.container.secrets}
    if not is_partial:  # which has them already, unless it removes one
        secrets |= {item.key for item in old.secrets if UNDECLARED_SECRET_LABEL in item.labels}
    return dataclasses.replace(
        new,
        networks=merge_by_key(tuple(n for n in old.networks if n.key in networks), new.networks),
        volumes=merge_by_key(old.volumes, new.volumes) if has_kept else new.volumes,
        configs=merge_by_key(tuple(c for c in old.configs if c.key in configs), new.configs),
        secrets=merge_by_key(tuple(s for s in old.secrets if s.key in secrets), new.secrets),
    )


def merge_by_key[Entry: (NetworkSpec, VolumeSpec, ConfigSpec, SecretSpec)](
    old: tuple[Entry, ...], new: tuple[Entry, ...]
) -> tuple[Entry, ...]:
    """Return the entries of both, those of `new` where both have a key, sorted by key."""
    named = {entry.key for entry in new}
    kept = tuple(entry for entry in old if entry.key not in named)
    return tuple(sorted(kept + new, key=lambda entry: entry.key))


def merge_contents(
    record: ProjectRecord | None, spec: ProjectSpec, contents: tuple[ContentRef, ...]
) -> tuple[ContentRef, ...]:
    """Return the contents of a project, with the old ones of entries that only stay."""
    named = {(ref.kind, ref.key) for ref in contents}
    stay = {
        *((ContentKind.CONFIG, config.key) for config in spec.configs),
        *((ContentKind.SECRET, secret.key) for secret in spec.secrets),
    } - named
    old = record.contents if record else ()
    return (*contents, *(ref for ref in old if (ref.kind, ref.key) in stay))
