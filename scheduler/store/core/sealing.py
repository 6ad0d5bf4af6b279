"""Encrypts ("seals") secrets and credentials at rest, with a key that etcd does not have.

The key is a file on every scheduler, so a backup of etcd reveals no secret. The cipher is
AES-256-GCM, with associated data that binds each value to its purpose, so that no two can be
swapped. Without a key, values are stored unencrypted.

During key rotation the file holds several keys in a row: the first encrypts, and all decrypt.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dray.errors import FailedPrecondition
from dray.model import ContentKind
from dray.scheduler.store.core.alert_records import AlertTargetRecord
from dray.scheduler.store.core.backup_records import BackupTargetRecord
from dray.scheduler.store.core.records import ContentRecord, IngressKey, SyncRecord

__all__ = ["KEYS_MAX", "KEY_BYTES", "NO_SEALER", "Sealer", "key_number", "read_keys", "split_keys"]

KEY_BYTES: Final = 32
KEYS_MAX: Final = 8
_NONCE_BYTES: Final = 12
_KEY_ID_BYTES: Final = 4  # of the key's digest: identifies a key without revealing it
_SAME_KEY_HINT: Final = "all schedulers need the same --secrets-key"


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

    def seal(self, record: ContentRecord) -> ContentRecord:
        """Encrypt a record for storage; configs stay unencrypted."""
        if record.ref.kind is ContentKind.CONFIG:
            return dataclasses.replace(record, sealed_by=0)
        content, number = self.seal_bytes(record.content, _content_associated_data(record))
        return dataclasses.replace(record, content=content, sealed_by=number)

    def unseal(self, record: ContentRecord) -> ContentRecord:
        """Decrypt a stored record.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        name, bound_to = f"the content of {record.ref.key}", _content_associated_data(record)
        content = self.unseal_bytes(record.content, bound_to, record.sealed_by, name)
        return dataclasses.replace(record, content=content)

    def seal_ingress_key(self, record: IngressKey) -> IngressKey:
        """Encrypt an ingress private key for storage."""
        private_key, number = self.seal_bytes(record.private_key, _key_associated_data(record))
        return dataclasses.replace(record, private_key=private_key, sealed_by=number)

    def unseal_ingress_key(self, record: IngressKey) -> IngressKey:
        """Decrypt a stored ingress private key.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        name, bound_to = f"the key of {record.name}", _key_associated_data(record)
        private_key = self.unseal_bytes(record.private_key, bound_to, record.sealed_by, name)
        return dataclasses.replace(record, private_key=private_key, sealed_by=0)

    def seal_sync(self, record: SyncRecord) -> SyncRecord:
        """Encrypt the credentials of a sync for storage."""
        credentials, number = self.seal_bytes(record.credentials, _sync_associated_data(record))
        return dataclasses.replace(record, credentials=credentials, sealed_by=number)

    def unseal_sync(self, record: SyncRecord) -> SyncRecord:
        """Decrypt the credentials of a stored sync.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        name, bound_to = f"the sync of {record.project}", _sync_associated_data(record)
        credentials = self.unseal_bytes(record.credentials, bound_to, record.sealed_by, name)
        return dataclasses.replace(record, credentials=credentials, sealed_by=0)

    def seal_backup_target(self, record: BackupTargetRecord) -> BackupTargetRecord:
        """Encrypt the credentials of a backup target for storage."""
        credentials, number = self.seal_bytes(record.credentials, _target_associated_data(record))
        return dataclasses.replace(record, credentials=credentials, sealed_by=number)

    def unseal_backup_target(self, record: BackupTargetRecord) -> BackupTargetRecord:
        """Decrypt the credentials of a stored backup target.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        name, bound_to = f"backup target {record.name}", _target_associated_data(record)
        credentials = self.unseal_bytes(record.credentials, bound_to, record.sealed_by, name)
        return dataclasses.replace(record, credentials=credentials, sealed_by=0)

    def seal_alert_target(self, record: AlertTargetRecord) -> AlertTargetRecord:
        """Encrypt the URL of an alert target for storage."""
        url, number = self.seal_bytes(record.url, f"alert target {record.target.name}".encode())
        return dataclasses.replace(record, url=url, sealed_by=number)

    def unseal_alert_target(self, record: AlertTargetRecord) -> AlertTargetRecord:
        """Decrypt the URL of a stored alert target.

        Raises:
            FailedPrecondition: This scheduler lacks its key, or the value was tampered with.
        """
        name = f"alert target {record.target.name}"
        url = self.unseal_bytes(record.url, name.encode(), record.sealed_by, name)
        return dataclasses.replace(record, url=url, sealed_by=0)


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


def _target_associated_data(record: BackupTargetRecord) -> bytes:
    return f"backup target {record.name} {record.spec.url}".encode()


def _sync_associated_data(record: SyncRecord) -> bytes:
    # With the URL, so that editing the store cannot send the credentials to another server.
    return f"sync {record.project} {record.spec.url}".encode()


def _key_associated_data(record: IngressKey) -> bytes:
    return f"ingress key {record.name}".encode()


def _content_associated_data(record: ContentRecord) -> bytes:
    return f"{record.ref.kind.name}/{record.ref.key}/".encode() + record.ref.digest
