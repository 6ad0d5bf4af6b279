"""Encrypts and authenticates gossip with the cluster's keys.

AES-256-GCM with a key of the cluster's gossip keyring. The header (form, cluster tag, sender, its
life) stays in clear and is authenticated; the rest is encrypted:

    sealed = header, its form byte replaced (33) · key id (1) · sender's primary key id (1)
             · counter (8) · salt (4) · encrypted rest · tag (16)

- Key: HKDF-SHA256 over the keyring's material, salt = cluster id, info = "dray gossip v1", sender
  and life. So no two (node, life) share one, and a life is never used twice.
- Nonce: salt and counter. The counter never repeats within a life; the random salt keeps the nonce
  from repeating when a host is cloned together with its life.
- Associated data: cluster id, header, both key ids. Datagrams of another cluster do not open, even
  with the same material.
- Replay: a receiver drops a counter that it has seen, and one more than 1,024 behind the highest.
  It forgets them when it restarts, and those of the longest silent sender when it remembers 4,096:
  a replay then repeats old rumours, which lose against newer ones.
- Rotation: all keys of the ring open. Every message says which key is its sender's primary one, and
  who answers seals with that one if its own ring has it: so a ring with a new primary key can reach
  the nodes in any order, and a node that was away continues with the old key until it learns the
  new one. Only when a key leaves the ring are nodes excluded that have no other.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from dray.errors import InvalidRequest
from dray.model import GossipKey
from dray.names import ClusterId, id_bytes
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.datagrams import FORMAT_BYTE, HEADER_BYTES
from dray.node.gossip.core.wire.messages import cluster_tag

KEYRING_KEYS_MAX: Final = 8  # of one keyring: two during a rotation, and room for a stuck one
KEY_BYTES: Final = 32
KEY_ID_MAX: Final = 255
SALT_BYTES: Final = 4
# Senders whose counters and ciphers are remembered; the longest silent go first.
TRACKED_SENDERS_MAX: Final = 4_096
REPLAY_WINDOW: Final = 1_024  # datagrams that may overtake one another

_ENCRYPTED_FORMAT_BYTE: Final = 0xD2
# Key id, sender's primary key id, counter, salt.
_CIPHERTEXT_PREFIX: Final = struct.Struct(">BBQ4s")
_KEY_IDS_BYTES: Final = 2
_AUTH_TAG_BYTES: Final = 16
ENCRYPTION_OVERHEAD_BYTES: Final = _CIPHERTEXT_PREFIX.size + _AUTH_TAG_BYTES
_REPLAY_WINDOW_MASK: Final = (1 << REPLAY_WINDOW) - 1


class DecryptedMessage(NamedTuple):
    """A decrypted message, and the id of its sender's primary key."""

    plaintext: bytes
    sender_primary_key_id: int


@dataclass(slots=True)
class _ReplayWindow:
    """Which counters of one sender were seen: bit n of `seen_bitmap` is `highest_counter` - n."""

    boot_number: int
    highest_counter: int = 0
    seen_bitmap: int = 0

    def accept_if_new(self, counter: int) -> bool:
        """Return whether a counter is new, and remember it."""
        ahead = counter - self.highest_counter
        if ahead > 0:
            self.seen_bitmap = (
                (self.seen_bitmap << min(ahead, REPLAY_WINDOW)) | 1
            ) & _REPLAY_WINDOW_MASK
            self.highest_counter = counter
            return True
        if -ahead >= REPLAY_WINDOW or self.seen_bitmap >> -ahead & 1:
            return False
        self.seen_bitmap |= 1 << -ahead
        return True


class GossipCipher:
    """Encrypts and decrypts messages for one daemon boot. Not thread-safe."""

    def __init__(self, cluster_id: ClusterId, keys: Iterable[GossipKey]) -> None:
        """Make a sealer.

        Raises:
            InvalidRequest: As `set_keyring`.
        """
        self._cluster_id_bytes = id_bytes(cluster_id)
        self._cluster_tag = cluster_tag(cluster_id)
        self._nonce_counter = 0
        self._keys: dict[int, bytes] = {}
        self._primary_key_id = 0
        self._ciphers: OrderedDict[tuple[int, bytes], AESGCM] = OrderedDict()
        self._replay_windows: OrderedDict[bytes, _ReplayWindow] = OrderedDict()
        self.set_keyring(keys)

    def set_keyring(self, keys: Iterable[GossipKey]) -> None:
        """Encrypt with the primary key from now on, and decrypt with any of these keys.

        Raises:
            InvalidRequest: There is not exactly one primary key, there are too many keys, two share
                an id, or one is not 32 bytes long. The previous keyring stays.
        """
        ring = list(keys)
        if not 0 < len(ring) <= KEYRING_KEYS_MAX or len({key.key_id for key in ring}) < len(ring):
            raise InvalidRequest(
                f"a gossip keyring has 1 to {KEYRING_KEYS_MAX} keys with different ids"
            )
        primary = [key.key_id for key in ring if key.primary]
        if len(primary) != 1:
            raise InvalidRequest(f"a gossip keyring has one primary key, this has {len(primary)}")
        for key in ring:
            if len(key.material) != KEY_BYTES or not 0 <= key.key_id <= KEY_ID_MAX:
                raise InvalidRequest(
                    f"gossip key {key.key_id}: {KEY_BYTES} bytes and an id up to {KEY_ID_MAX}"
                )
        self._keys = {key.key_id: key.material for key in ring}
        self._primary_key_id = primary[0]
        self._ciphers.clear()

    def encrypt(self, plain: bytes, salt: bytes, key_id: int | None = None) -> bytes:
        """Return a message sealed under the next counter.

        Args:
            plain: As `messages.encode` makes it.
            salt: `SALT_BYTES` fresh random bytes.
            key_id: The receiver's primary key, if it is known; used when the keyring has it.
        """
        assert len(plain) >= HEADER_BYTES, "a message begins with its header"
        self._nonce_counter += 1
        used_key_id = (
            key_id if key_id is not None and key_id in self._keys else self._primary_key_id
        )
        header = bytes((_ENCRYPTED_FORMAT_BYTE,)) + plain[1:HEADER_BYTES]
        cipher = self._get_cached_cipher(used_key_id, header)
        if cipher is None:
            cipher = self._derive_cipher(used_key_id, header)
            self._cache_cipher(used_key_id, header, cipher)
        nonce = salt + self._nonce_counter.to_bytes(8, "big")
        prefix = _CIPHERTEXT_PREFIX.pack(
            used_key_id, self._primary_key_id, self._nonce_counter, salt
        )
        sealed = cipher.encrypt(nonce, plain[HEADER_BYTES:], self._associated_data(header, prefix))
        return header + prefix + sealed

    def decrypt(self, sealed: bytes) -> DecryptedMessage | MalformedData:
        """Return the message that was sealed, or why it is to be dropped. Never raises."""
        body_at = HEADER_BYTES + _CIPHERTEXT_PREFIX.size
        if len(sealed) < body_at + _AUTH_TAG_BYTES or sealed[0] != _ENCRYPTED_FORMAT_BYTE:
            return MalformedData("not encrypted")
        header, prefix = sealed[:HEADER_BYTES], sealed[HEADER_BYTES:body_at]
        if header[1:9] != self._cluster_tag:
            return MalformedData("of another cluster")
        key_id, primary, counter, salt = _CIPHERTEXT_PREFIX.unpack(prefix)
        if key_id not in self._keys:
            return MalformedData(f"encrypted with key {key_id}, which is not in the keyring")
        cached = self._get_cached_cipher(key_id, header)
        cipher = cached or self._derive_cipher(key_id, header)
        nonce = salt + counter.to_bytes(8, "big")
        try:
            plain = cipher.decrypt(nonce, sealed[body_at:], self._associated_data(header, prefix))
        except InvalidTag:
            return MalformedData("authentication failed")
        if cached is None:  # cache only after authentication, so forged senders use no memory
            self._cache_cipher(key_id, header, cipher)
        if not self._passes_replay_check(header, counter):
            return MalformedData("replayed message")
        return DecryptedMessage(bytes((FORMAT_BYTE,)) + header[1:] + plain, primary)

    def _associated_data(self, header: bytes, prefix: bytes) -> bytes:
        return self._cluster_id_bytes + header + prefix[:_KEY_IDS_BYTES]

    def _get_cached_cipher(self, key_id: int, header: bytes) -> AESGCM | None:
        key = (key_id, header)
        cipher = self._ciphers.get(key)
        if cipher is not None:
            self._ciphers.move_to_end(key)
        return cipher

    def _derive_cipher(self, key_id: int, header: bytes) -> AESGCM:
        info = b"dray gossip v1" + header[9:]
        kdf = HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=self._cluster_id_bytes, info=info)
        return AESGCM(kdf.derive(self._keys[key_id]))

    def _cache_cipher(self, key_id: int, header: bytes, cipher: AESGCM) -> None:
        while len(self._ciphers) >= TRACKED_SENDERS_MAX:
            self._ciphers.popitem(last=False)
        self._ciphers[(key_id, header)] = cipher

    def _passes_replay_check(self, header: bytes, counter: int) -> bool:
        sender, life = header[9:25], int.from_bytes(header[25:], "big")
        window = self._replay_windows.get(sender)
        if window is None or window.boot_number < life:
            while window is None and len(self._replay_windows) >= TRACKED_SENDERS_MAX:
                self._replay_windows.popitem(last=False)
            window = self._replay_windows[sender] = _ReplayWindow(life)
        self._replay_windows.move_to_end(sender)
        return window.boot_number == life and window.accept_if_new(counter)
