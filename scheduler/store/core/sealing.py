"""Encrypts ("seals") secrets and credentials at rest, with a key that etcd does not have.

The key is a file on every scheduler, so a backup of etcd reveals no secret. The cipher is
AES-256-GCM, with associated data that binds each value to its purpose, so that no two can be
swapped. Without a key, values are stored unencrypted.

During key rotation the file holds several keys in a row: the first encrypts, and all decrypt.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeAlias, assert_never

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dray.errors import FailedPrecondition
from dray.model import ContentKind
from dray.scheduler.store.core.alert_records import AlertTargetRecord
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.records import ContentRecord, IngressKey, SyncRecord
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.core.web_records import WebRecord

KEY_BYTES: Final = 32
KEYS_MAX: Final = 8
_NONCE_BYTES: Final = 12
_KEY_ID_BYTES: Final = 4  # of the key's digest: identifies a key without revealing it
_HISTORY_PREFIX: Final = b"history of "
_SAME_KEY_HINT: Final = "all schedulers need the same --secrets-key"

SealedRecord: TypeAlias = (
    ContentRecord
    | IngressKey
    | SyncRecord
    | BackupTargetRecord
    | AlertTargetRecord
    | WebRecord
    | DnsZoneRecord
)


def key_number(key: bytes) -> int:
    """Return the number that identifies a key in encrypted values."""
    digest = hashlib.sha256(b"dray secrets key" + key).digest()
    return int.from_bytes(digest[:_KEY_ID_BYTES], "big") or 1


def split_keys(keys: bytes) -> tuple[bytes, ...]:
    """Split a key file's content into keys, the active one first."""
    assert len(keys) % KEY_BYTES == 0
    return tuple(keys[start : start + KEY_BYTES] for start in range(0, len(keys), KEY_BYTES))


class Sealer:
    """Encrypts (`seal`) and decrypts (`unseal`) values; a no-op without a key. Thread-safe."""

    def __init__(
        self, keys: bytes | None = None, random_bytes: Callable[[int], bytes] | None = None
    ) -> None:
        """Load the keys.

        Args:
            keys: One or more keys of `KEY_BYTES` bytes in a row; None: nothing is encrypted.
            random_bytes: Generates nonces; needed to encrypt.
        """
        self._random_bytes = random_bytes
        self._keys = b""
        self._ciphers: dict[int, AESGCM] = {}  # the first encrypts; replaced, never mutated
        if keys is not None:
            self.set_keys(keys)

    def set_keys(self, keys: bytes) -> None:
        """Replace the keys."""
        assert keys
        self._ciphers = {key_number(key): AESGCM(key) for key in split_keys(keys)}
        self._keys = keys

    @property
    def keys(self) -> bytes:
        """The content of the key file, for a node that becomes a manager; empty: no key."""
        return self._keys

    @property
    def active_key_number(self) -> int:
        """The number of the active key; 0: there is none."""
        return next(iter(self._ciphers), 0)

    def seal_bytes(self, content: bytes, bound_to: bytes) -> tuple[bytes, int]:
        """Encrypt bytes; return them with the key's number, which is 0 if they are unencrypted.

        Args:
            content: The plaintext.
            bound_to: The associated data; decryption needs the same value.
        """
        for number, cipher in self._ciphers.items():
            assert self._random_bytes is not None
            nonce = self._random_bytes(_NONCE_BYTES)
            return nonce + cipher.encrypt(nonce, content, bound_to), number
        return content, 0

    def unseal_bytes(self, content: bytes, bound_to: bytes, sealed_by: int, name: str) -> bytes:
        """Decrypt the result of `seal_bytes`; `name` describes it in error messages.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        if not sealed_by:
            return content
        ciphers = self._ciphers
        if not ciphers:
            raise FailedPrecondition(
                f"{name} is encrypted, and this scheduler has no key", hint=_SAME_KEY_HINT
            )
        if sealed_by not in ciphers:
            raise FailedPrecondition(f"{name} is encrypted with another key", hint=_SAME_KEY_HINT)
        nonce, sealed = content[:_NONCE_BYTES], content[_NONCE_BYTES:]
        try:
            return ciphers[sealed_by].decrypt(nonce, sealed, bound_to)
        except (InvalidTag, ValueError) as error:
            raise FailedPrecondition(
                f"{name} was changed in the store", hint="deploy the project again"
            ) from error

    def seal[Sealed: SealedRecord](self, record: Sealed) -> Sealed:
        """Encrypt the secret of a record for storage; configs stay unencrypted."""
        if isinstance(record, ContentRecord) and record.ref.kind is ContentKind.CONFIG:
            return dataclasses.replace(record, sealed_by=0)
        field, _, bound_to = _describe_secret(record)
        sealer = copy.copy(self)  # both fields need the same key, even if it is rotated meanwhile
        secret, number = sealer.seal_bytes(getattr(record, field), bound_to)
        changes: dict[str, Any] = {field: secret, "sealed_by": number}
        if isinstance(record, ContentRecord) and record.history:
            changes["history"], _ = sealer.seal_bytes(record.history, _HISTORY_PREFIX + bound_to)
        return dataclasses.replace(record, **changes)

    def unseal[Sealed: SealedRecord](self, record: Sealed) -> Sealed:
        """Decrypt the secret of a stored record.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        field, name, bound_to = _describe_secret(record)
        secret = self.unseal_bytes(getattr(record, field), bound_to, record.sealed_by, name)
        changes: dict[str, Any] = {field: secret, "sealed_by": 0}
        if isinstance(record, ContentRecord) and record.history:
            changes["history"] = self.unseal_bytes(
                record.history, _HISTORY_PREFIX + bound_to, record.sealed_by, name
            )
        return dataclasses.replace(record, **changes)


NO_SEALER: Final = Sealer()


def read_keys(path: Path) -> bytes:
    """Return the keys in a file. Blocks on the disk: call it before the event loop runs.

    Raises:
        FailedPrecondition: The file cannot be read, or holds something else.
    """
    try:
        with path.open("rb") as file:
            keys = file.read(KEYS_MAX * KEY_BYTES + 1)
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
    if not keys or len(keys) % KEY_BYTES or len(keys) > KEYS_MAX * KEY_BYTES:
        raise FailedPrecondition(
            f"{path} is not a key: it must have {KEY_BYTES} bytes, or a multiple of that",
            hint=f"create one with `head -c {KEY_BYTES} /dev/urandom`",
        )
    return keys


def _describe_secret(record: SealedRecord) -> tuple[str, str, bytes]:
    """Return the field with a record's secret, its name in errors, and its associated data.

    That includes a server's URL, so that editing the store cannot send credentials elsewhere.
    """
    match record:
        case ContentRecord(ref=ref):
            bound_to = f"{ref.kind.name}/{ref.key}/".encode() + ref.digest
            return "content", f"the content of {ref.key}", bound_to
        case IngressKey(name=name):
            return "private_key", f"the key of {name}", f"ingress key {name}".encode()
        case SyncRecord(project=project):
            bound_to = f"sync {project} {record.spec.url}".encode()
            return "credentials", f"the sync of {project}", bound_to
        case BackupTargetRecord():
            name = f"backup target {record.name}"
            return "credentials", name, f"{name} {record.spec.url}".encode()
        case AlertTargetRecord():
            name = f"alert target {record.target.name}"
            return "url", name, name.encode()
        case DnsZoneRecord():
            name = f"DNS zone {record.zone}"
            return "credentials", name, f"{name} {record.provider} {record.server}".encode()
        case WebRecord():
            bound_to = f"web client {record.provider.issuer}".encode()
            return "client_secret", "the dashboard's client secret", bound_to
        case _:
            assert_never(record)
