"""Creates and stores the node's WireGuard key pairs. Private keys never leave the node."""

from __future__ import annotations

import base64
import contextlib
import hmac
from collections.abc import Collection
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.node.interfaces import PublicKeys
from dray.node.system.files import make_directory, read_file
from dray.utils.atomic_files import write_file

_FILE_PATTERN: Final = "wireguard-{}.key"


class WireGuardKeys:
    """The key pairs by key number. The methods block, and are called one at a time."""

    def __init__(self, directory: Path, log: Logger) -> None:
        self._directory = directory
        self._log = log
        self._keys: dict[int, X25519PrivateKey] = {}

    def ensure_keys(self, numbers: Collection[int]) -> PublicKeys:
        """Load or create keys, and return their public parts."""
        for number in set(numbers) - self._keys.keys():
            self._keys[number] = self._load_or_create(self._get_path(number))
        return tuple(
            (number, _encode(self._keys[number].public_key().public_bytes_raw()))
            for number in sorted(numbers)
        )

    def _load_or_create(self, path: Path) -> X25519PrivateKey:
        with contextlib.suppress(DrayError, ValueError):  # peers learn a replacement by gossip
            return X25519PrivateKey.from_private_bytes(base64.b64decode(read_file(path) or b""))
        key = X25519PrivateKey.generate()
        try:
            make_directory(self._directory)
            write_file(path, _encode(key.private_bytes_raw()).encode())
        except DrayError as error:  # it works until the daemon restarts, and is replaced then
            self._log.warning("WireGuard key not saved", error=str(error))
        return key

    def get_private_key(self, number: int) -> str:
        """Return a key of `ensure_keys`, as `wg` takes it."""
        return _encode(self._keys[number].private_bytes_raw())

    def derive_secret(self, number: int, public_key: str) -> bytes | None:
        """Return a secret that only this node and a peer know; None if a key is missing or invalid.

        Unlike the other methods, it does not block and may be called at any time.
        """
        with contextlib.suppress(KeyError, ValueError):  # such a peer is not probed
            peer = X25519PublicKey.from_public_bytes(base64.b64decode(public_key))
            return hmac.digest(self._keys[number].exchange(peer), b"dray path probes", "sha256")
        return None

    def has_keys(self) -> bool:
        """Return whether there is any key, so that the host may have an interface."""
        return bool(self._keys) or any(self._directory.glob(_FILE_PATTERN.format("*")))

    def delete_keys(self, *, kept: Collection[int]) -> None:
        """Delete all other keys."""
        self._keys = {number: key for number, key in self._keys.items() if number in kept}
        for path in {*self._directory.glob(_FILE_PATTERN.format("*"))} - {
            *map(self._get_path, kept)
        }:
            with log_failure(self._log, "old WireGuard key not deleted", OSError):
                path.unlink()

    def _get_path(self, number: int) -> Path:
        return self._directory / _FILE_PATTERN.format(number)


def _encode(key: bytes) -> str:
    return base64.b64encode(key).decode("ascii")
