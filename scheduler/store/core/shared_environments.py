"""Deduplicates large sets of environment variables that services and revisions share.

Such an environment is stored under its digest, before the first revision that refers to it. That
revision holds a single variable with an empty name, which no file can define, and the digest as its
value. So a change to a large project writes little, and etcd's limits apply to the change, not to
the project.

Readers of the store never see this: `StoreTables` puts the environments back. Writes that fit into
one transaction keep the environment in the revision, unless it is stored separately already.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from typing import Final

from dray.model import EnvVar, ServiceKey, ServiceRecord
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import environment_key, service_key
from dray.scheduler.store.core.records import EnvironmentRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Put

SHARED_ENVIRONMENT_BYTES_MIN: Final = 4_096  # smaller ones are not worth a key of their own
INLINE_BYTES_MAX: Final = 524_288  # of all environments of one write; it has a transaction of 1 MiB
_DIGEST_PREFIX: Final = "sha256:"
_DIGEST_DIGITS: Final = 64


def environment_of(record: ServiceRecord) -> tuple[EnvVar, ...]:
    """Return the variables of a service's containers."""
    return record.spec.task.container.environment


def environment_bytes(variables: tuple[EnvVar, ...]) -> int:
    """Return the approximate size of an environment, without encoding it."""
    return sum(len(variable.name) + len(variable.value or "") + 8 for variable in variables)


def shared_environment_key_of(record: ServiceRecord) -> str | None:
    """Return the key of the environment that a stored revision refers to; None: it has none."""
    variables = environment_of(record)
    if len(variables) != 1 or variables[0].name:
        return None
    digest = _parse_digest(variables[0])
    return None if digest is None else environment_key(record.project, digest)


def with_environment(record: ServiceRecord, variables: tuple[EnvVar, ...]) -> ServiceRecord:
    """Return a revision with another environment."""
    spec = record.spec
    container = dataclasses.replace(spec.task.container, environment=variables)
    task = dataclasses.replace(spec.task, container=container)
    return dataclasses.replace(record, spec=dataclasses.replace(spec, task=task))


class EnvironmentEncoder:
    """Decides which environments one write of a project shares, and encodes its revisions.

    Attributes:
        prerequisite_writes: Writes that must come first. An unreferenced environment is stored
            again, because the leader may be about to delete it.
    """

    def __init__(
        self, snapshot: Snapshot, project: str, changed: Mapping[ServiceKey, ServiceRecord | None]
    ) -> None:
        """Take the services that change; None: it is removed."""
        self.prerequisite_writes: list[Put] = []
        self._snapshot = snapshot
        self._project = project
        self._keys_by_environment: dict[tuple[EnvVar, ...], str] = {}
        self._referenced_keys: frozenset[str] | None = None
        revisions = (*changed.values(), *map(snapshot.services.get, changed))
        inline_bytes = sum(
            environment_bytes(environment_of(record))
            for record in revisions
            if record is not None and self._existing_key(record) is None
        )
        self._should_share = inline_bytes > INLINE_BYTES_MAX

    def encode_revision(self, record: ServiceRecord) -> bytes:
        """Return a revision as it is stored."""
        variables = environment_of(record)
        key = self._existing_key(record)
        if (
            key is None
            and self._should_share
            and environment_bytes(variables) >= SHARED_ENVIRONMENT_BYTES_MIN
        ):
            key = self._keys_by_environment.get(variables) or self._queue_environment(variables)
        if key is None:
            return encode(record)
        digest = key.rpartition("/")[2]
        return encode(with_environment(record, (EnvVar("", _DIGEST_PREFIX + digest),)))

    def _existing_key(self, record: ServiceRecord) -> str | None:
        """Return the key of the environment, if the service's newest revision shares it."""
        newest = service_key(ServiceKey(record.project, record.spec.name))
        key = self._snapshot.environment_keys.get(newest)
        is_same = key is not None and self._snapshot.environments[key] == environment_of(record)
        return key if is_same else None

    def _queue_environment(self, variables: tuple[EnvVar, ...]) -> str:
        """Return an environment's key, and queue its write unless a revision already uses it."""
        value = encode(EnvironmentRecord(variables))
        key = environment_key(self._project, hashlib.sha256(value).hexdigest())
        self._keys_by_environment[variables] = key
        if self._referenced_keys is None:
            self._referenced_keys = frozenset(self._snapshot.environment_keys.values())
        if key not in self._referenced_keys:
            self.prerequisite_writes.append(Put(key, value))
        return key


def _parse_digest(variable: EnvVar) -> str | None:
    value = variable.value or ""
    is_digest = (
        value.startswith(_DIGEST_PREFIX) and len(value) == len(_DIGEST_PREFIX) + _DIGEST_DIGITS
    )
    return value.removeprefix(_DIGEST_PREFIX) if is_digest else None
