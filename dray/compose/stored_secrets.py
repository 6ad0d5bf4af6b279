"""Finds the secrets whose file or variable has no value, for which a stored one may stand in."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dray.compose.results import Loaded
from dray.compose.types import Problem, format_key_path
from dray.model import ServiceSpec


def find_absent_secrets(loaded: Loaded) -> dict[str, Problem]:
    """Return the refusals that a value in the cluster resolves, by the secret's key."""
    keys = {
        format_key_path(("secrets", secret.key, source)): secret.key
        for secret in loaded.project.secrets
        if secret.stored_key
        for source in ("file", "environment")
    }
    return {keys[problem.path]: problem for problem in loaded.refusals if problem.path in keys}


def list_other_refusals(loaded: Loaded) -> tuple[Problem, ...]:
    """Return the refusals that hold whatever the cluster has."""
    absent = set(find_absent_secrets(loaded).values())
    return tuple(problem for problem in loaded.refusals if problem not in absent)


def find_empty_secrets(loaded: Loaded) -> dict[str, Problem]:
    """Return a problem for each empty variable or file, by the secret's key."""
    declared: Any = loaded.config.get("secrets") or {}
    notes = {}
    for secret in loaded.project.secrets:
        for source, noun in (("environment", "variable"), ("file", "file")):
            name = (declared.get(secret.key) or {}).get(source)
            if name and not (secret.content or secret.stored_key or secret.external):
                path = format_key_path(("secrets", secret.key, source))
                notes[secret.key] = Problem(None, path, f"the {noun} {name} is empty")
    return notes


def list_used_secrets(services: Iterable[ServiceSpec]) -> set[str]:
    """Return the keys of the secrets that services mount, or that their routes serve."""
    keys: set[str] = set()
    for service in services:
        keys |= {mount.source for mount in service.task.container.secrets}
        keys |= {route.certificate for route in service.dray.ingress if route.certificate}
    return keys
