"""Keeps a deployment from bringing back a value that `dray secrets set` has replaced.

A secret's record has the fingerprints of its earlier values, encrypted like the value itself.
Setting a value retires all earlier ones. A deployment retires none, so an edit of a secret's file
can be undone in that file.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.model import ContentKind, ProjectSpec
from dray.scheduler.commands.core.rules.contents import StoredContents

VALUES_MAX: Final = 1_000  # of one secret
_OLDEST_KEPT: Final = 100  # a checkout may still have the first value after years of rotation
_SALT_BYTES: Final = 16
_FINGERPRINT_BYTES: Final = 16
_ENTRY: Final = struct.Struct(f"!{_FINGERPRINT_BYTES}s?")


class _History:
    """The earlier values of a secret, oldest first. Its stored form is a salt and the entries."""

    def __init__(self, stored: bytes) -> None:
        self._salt = stored[:_SALT_BYTES]
        self._is_retired: dict[bytes, bool] = dict(_ENTRY.iter_unpack(stored[_SALT_BYTES:]))

    def encode(self) -> bytes:
        entries = list(self._is_retired.items())
        excess = max(0, len(entries) - VALUES_MAX)
        del entries[_OLDEST_KEPT : _OLDEST_KEPT + excess]
        return self._salt + b"".join(_ENTRY.pack(*entry) for entry in entries)

    def is_retired(self, value: bytes) -> bool:
        return self._is_retired.get(self._compute_fingerprint(value), False)

    def add(self, value: bytes) -> None:
        self._is_retired.setdefault(self._compute_fingerprint(value), False)

    def forget(self, value: bytes) -> None:
        self._is_retired.pop(self._compute_fingerprint(value), None)

    def retire_all(self) -> None:
        self._is_retired = dict.fromkeys(self._is_retired, True)

    def _compute_fingerprint(self, value: bytes) -> bytes:
        # The same password has a final newline in a file, and none in a variable.
        return hmac.digest(self._salt, value.rstrip(b"\r\n"), "sha256")[:_FINGERPRINT_BYTES]


@dataclass(frozen=True, slots=True)
class SecretValues:
    """The values that an apply stores.

    Attributes:
        spec: The project, with the stored value in place of each retired one.
        histories: The `ContentRecord.history` of its secrets, by key.
        warnings: One for each value that is not deployed.
    """

    spec: ProjectSpec
    histories: Mapping[str, bytes]
    warnings: tuple[str, ...]


def choose_secret_values(
    spec: ProjectSpec,
    known: StoredContents,
    legacy_values: Mapping[str, Sequence[bytes]],
    *,
    is_set: bool,
    random_bytes: Callable[[int], bytes],
) -> SecretValues:
    """Decide for each secret whether the requested value replaces the stored one.

    Args:
        legacy_values: Earlier values of the secrets that have no history, by key. No record says
            which command replaced them, so they count as retired.
        is_set: The values come from `dray secrets set`, and not from a deployment.
    """
    secrets, histories, warnings = list(spec.secrets), {}, []
    for index, secret in enumerate(spec.secrets):
        stored = known.get((ContentKind.SECRET, secret.key))
        if secret.external or stored is None:
            continue
        is_different, legacy = secret.content != stored.content, legacy_values.get(secret.key, ())
        if not (is_different or is_set or legacy):
            continue
        history = _History(stored.history or random_bytes(_SALT_BYTES))
        for value in legacy:
            history.add(value)
            history.retire_all()
        if is_different and not is_set and history.is_retired(secret.content):
            secrets[index] = replace(secret, content=stored.content)
            warnings.append(_describe_retired_value(spec.name, secret.key))
        elif is_different:
            history.forget(secret.content)
            history.add(stored.content)
        if is_set:
            history.retire_all()
        histories[secret.key] = history.encode()
    return SecretValues(replace(spec, secrets=tuple(secrets)), histories, tuple(warnings))


def _describe_retired_value(project: str, key: str) -> str:
    return (
        f"secrets.{key}: its file or variable has an old value that was replaced in the cluster, "
        "so the cluster's value is kept. Edit or remove your copy. To bring the old value back, "
        f"run `dray secrets set {project}/{key}`"
    )
