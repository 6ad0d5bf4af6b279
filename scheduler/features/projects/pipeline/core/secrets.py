"""Lets a deployment keep the stored values of secrets whose file or variable is absent."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import astuple, replace
from typing import Final

from dray.cluster.notices import Notice, NoticeKind
from dray.compose.stored_secrets import list_used_secrets
from dray.compose.types import Position, Problem
from dray.errors import InvalidCompose
from dray.model import ProjectSpec, SecretSpec
from dray.views import FileFacts, MissingSecret

_PROBLEMS_LISTED_MAX: Final = 20
_KEPT_HINT: Final = "the value in the cluster is kept"
_EMPTIED_HINT: Final = (
    "the cluster has a value for it; give it a new one, or remove the file or variable to keep that"
)


def use_stored_secrets(
    project: ProjectSpec, files: FileFacts, deployed: ProjectSpec | None, filled: Collection[str]
) -> tuple[ProjectSpec, list[Notice]]:
    """Return the project with stored values in place of the missing ones, and notes on those.

    Args:
        project: With the selected services. A secret that only others use may have no value.
        filled: The keys of the secrets whose stored value is not empty, also of kept ones.

    Raises:
        InvalidCompose: A needed secret has no value. An emptied one is refused too: the user may
            mean to withdraw its value, or may only lack it.
    """
    needed = list_used_secrets(project.services)
    stored = (
        {secret.key for secret in deployed.secrets if not secret.external} if deployed else set()
    )
    stored |= needed.intersection(filled)
    refusals, notices = [], []
    for secret in files.missing_secrets:
        key = secret.key
        if secret.is_empty and key in needed and key in filled:
            refusals.append(_describe(secret, _EMPTIED_HINT))
        elif secret.is_empty or (key in needed and key in stored):
            kind = NoticeKind.STORED_SECRET if key in stored else NoticeKind.EMPTY_SECRET
            note = _describe(secret, _KEPT_HINT if key in stored else "")
            notices.append(Notice(kind, note.path, str(note)))
        elif key in needed:
            store = f"or store it with `dray secrets set {project.name}/{key}`"
            refusals.append(_describe(secret, f"{secret.hint}; {store}"))
    if refusals:
        raise build_problems_error(refusals)
    missing = {secret.key for secret in files.missing_secrets}
    absent = {secret.key for secret in files.missing_secrets if not secret.is_empty}
    secrets = tuple(
        replace(secret, stored_key=secret.key)
        if secret.key in missing and secret.key in stored
        else secret
        for secret in project.secrets
        if secret.key not in absent or secret.key in stored
    )
    if deployed is not None:
        secrets += _list_unused_secrets(project, set(files.declared_secrets), deployed)
    return replace(project, secrets=secrets), notices


def _describe(secret: MissingSecret, hint: str) -> Problem:
    position = Position(secret.file, secret.line, secret.column) if secret.file else None
    return Problem(position, secret.path, secret.message, hint)


def _list_unused_secrets(
    project: ProjectSpec, declared: Collection[str], deployed: ProjectSpec
) -> tuple[SecretSpec, ...]:
    """Return the stored secrets that the files declare, and the loader has left out as unused.

    An inactive profile may need them, and other projects may share them.
    """
    kept = {secret.key for secret in project.secrets}
    for service in deployed.services:  # the cluster keeps what they mount
        kept |= {mount.source for mount in service.task.container.secrets}
    return tuple(
        replace(secret, content=b"", stored_key=secret.key)
        for secret in deployed.secrets
        if secret.key in declared and secret.key not in kept and not secret.external
    )


def build_problems_error(
    problems: Sequence[Problem], clean: Callable[[str], str] = str
) -> InvalidCompose:
    """Return the first problem as an error, with all in its context; `clean` edits each text."""
    first = problems[0]
    context = {"field": first.path, "problems": str(len(problems))}
    if first.position is not None:
        file, line, column = astuple(first.position)
        context |= {"file": clean(file), "line": str(line), "column": str(column)}
    for number, problem in enumerate(problems[:_PROBLEMS_LISTED_MAX], 1):
        context[f"problem.{number}"] = clean(str(problem))
    message = clean(str(replace(first, hint="")))
    more = f" (first of {len(problems)} problems)" if len(problems) > 1 else ""
    return InvalidCompose(message + more, hint=clean(first.hint), context=context)
