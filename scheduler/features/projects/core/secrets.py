"""Turns a secret's new value into a partial apply of its project."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from dray.compose.schema.value_types import NAME_PATTERN
from dray.errors import InvalidRequest
from dray.model import ProjectSpec, SecretSpec
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.rules.project_merge import UNDECLARED_SECRET_LABEL
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot

_KEY_CHARS_MAX: Final = 200


def build_secret_change(snapshot: Snapshot, project: str, key: str, content: bytes) -> ProjectSpec:
    """Return a project with only this secret, which keeps its name, labels and sharing.

    Raises:
        InvalidRequest: No Compose file could declare the key, or the value is empty.
    """
    if not re.fullmatch(NAME_PATTERN, key) or len(key) > _KEY_CHARS_MAX:
        raise InvalidRequest(
            f"{key[:_KEY_CHARS_MAX]!r} is not the name of a secret",
            hint=f"use up to {_KEY_CHARS_MAX} letters, digits, dots, hyphens and underscores",
        )
    if not content:
        raise InvalidRequest(f"the value of the secret {key} is empty")
    record = snapshot.projects.get(project)
    new = SecretSpec(key, f"{project}_{key}", labels=(UNDECLARED_SECRET_LABEL,))
    old = next((s for s in record.spec.secrets if s.key == key), new) if record else new
    # The check of ownership refuses an external secret that another project defines.
    return ProjectSpec(project, secrets=(replace(old, external=False, content=content),))


def restart_users(snapshot: Snapshot, wanted: projects.ApplyRequest, call: WriteContext) -> Draft:
    """Like `apply_with_users`, but the services restart in their containers where they can."""
    return apply_with_users(snapshot, replace(wanted, keeps_containers=True), call)


def apply_with_users(
    snapshot: Snapshot, wanted: projects.ApplyRequest, call: WriteContext
) -> Draft:
    """Draft the apply of contents together with the services that mount them, as these run now."""
    configs = {config.key for config in wanted.spec.configs}
    secrets, services = {secret.key for secret in wanted.spec.secrets}, []
    for service in services_of(snapshot, wanted.spec.name).values():
        _, spec = projects.find_running_spec(snapshot, snapshot.projects[service.project], service)
        container = spec.task.container
        has_secret = any(mount.source in secrets for mount in container.secrets)
        if has_secret or any(mount.source in configs for mount in container.configs):
            services.append(spec)
    whole = replace(wanted.spec, services=tuple(services))
    return projects.apply_project(snapshot, replace(wanted, spec=whole), call)
