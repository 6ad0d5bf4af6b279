"""Lets a deployment keep the stored values of secrets whose file or variable is absent."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Any, Final

from dray.compose.types import Loaded, Problem, format_key_path
from dray.model import ProjectSpec, SecretSpec, ServiceSpec

_KEPT_HINT: Final = "the value in the cluster is kept"
_EMPTIED_HINT: Final = (
    "the cluster has a value for it; give it a new one, or remove the file or variable to keep that"
)


def find_absent_secrets(loaded: Loaded) -> dict[str, Problem]:
    """Return the refusals that a value in the cluster resolves, by the secret's key."""
    keys = {
        format_key_path(("secrets", secret.key, source)): secret.key
        for secret in loaded.project.secrets
        if secret.stored_key
        for source in ("file", "environment")
    }
    return {keys[problem.path]: problem for problem in loaded.refusals if problem.path in keys}


def lacks_values(loaded: Loaded) -> bool:
    """Return whether the file or variable of some secret is absent or empty."""
    return bool(find_absent_secrets(loaded) or _find_empty_secrets(loaded))


def list_other_refusals(loaded: Loaded) -> tuple[Problem, ...]:
    """Return the refusals that hold whatever the cluster has."""
    absent = set(find_absent_secrets(loaded).values())
    return tuple(problem for problem in loaded.refusals if problem not in absent)


def use_stored_secrets(
    loaded: Loaded,
    deployed: ProjectSpec | None,
    services: Iterable[ServiceSpec],
    filled: Collection[str],
) -> tuple[Loaded, tuple[Problem, ...]]:
    """Return the project, refused for each needed secret without a value, and notes on the rest.

    An emptied secret is refused too: the user may mean to withdraw its value, or may only lack it.

    Args:
        services: Those that are deployed. A secret that only others use may have no value.
        filled: The keys of the secrets whose stored value is not empty, also of kept ones.
    """
    absent, project = find_absent_secrets(loaded), loaded.project
    stored = (
        {secret.key for secret in deployed.secrets if not secret.external} if deployed else set()
    )
    needed = list_used_secrets(services)
    stored |= needed.intersection(filled)
    refusals, notes = list(list_other_refusals(loaded)), []
    for key, problem in absent.items():
        if key in needed and key in stored:
            notes.append(replace(problem, hint=_KEPT_HINT))
        elif key in needed:
            store = f"or store it with `dray secrets set {project.name}/{key}`"
            refusals.append(replace(problem, hint=f"{problem.hint}; {store}"))
    empty = _find_empty_secrets(loaded)
    for key, problem in empty.items():
        if key in needed and key in filled:
            refusals.append(replace(problem, hint=_EMPTIED_HINT))
        else:
            notes.append(replace(problem, hint=_KEPT_HINT if key in stored else ""))
    secrets = tuple(
        replace(secret, stored_key=secret.key)
        if secret.key in empty and secret.key in stored
        else secret
        for secret in project.secrets
        if secret.key not in absent or secret.key in stored
    )
    if deployed is not None:
        secrets += _list_unused_secrets(loaded, deployed)
    project = replace(project, secrets=secrets)
    return replace(loaded, project=project, refusals=tuple(refusals)), tuple(notes)


def _find_empty_secrets(loaded: Loaded) -> dict[str, Problem]:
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


def _list_unused_secrets(loaded: Loaded, deployed: ProjectSpec) -> tuple[SecretSpec, ...]:
    """Return the stored secrets that the files declare, and the loader has left out as unused.

    An inactive profile may need them, and other projects may share them.
    """
    declared: Any = loaded.config.get("secrets") or {}
    kept = {secret.key for secret in loaded.project.secrets}
    for service in deployed.services:  # the cluster keeps what they mount
        kept |= {mount.source for mount in service.task.container.secrets}
    return tuple(
        replace(secret, content=b"", stored_key=secret.key)
        for secret in deployed.secrets
        if secret.key in declared and secret.key not in kept and not secret.external
    )


def list_used_secrets(services: Iterable[ServiceSpec]) -> set[str]:
    """Return the keys of the secrets that services mount, or that their routes serve."""
    keys: set[str] = set()
    for service in services:
        keys |= {mount.source for mount in service.task.container.secrets}
        keys |= {route.certificate for route in service.dray.ingress if route.certificate}
    return keys
