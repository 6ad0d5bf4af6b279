"""Implements a sharded copy-on-write map with cheap immutable snapshots.

One thread writes a `ShardedMap`. `view()` returns a snapshot that any thread may read; a shard
("part") is copied on its first write after a snapshot. With 2,000,000 entries a change copies 2,000
of them.

Consecutive snapshots are compared often, so each records the recently written keys, up to a limit.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, Final

_SHARD_COUNT: Final = 1_024
_WRITTEN_KEYS_MAX: Final = 100_000  # tracked keys; older views are compared shard by shard
# A small cluster writes few keys between views, and each new view goes through all tracked ones.
_TRACKED_VIEWS_MAX: Final = 512


def _stable_hash(key: Any) -> int:
    """Hash an id identically in every process, unlike `hash`."""
    return ord(key[0]) * 32 + ord(key[1])


class ShardedMapView[K: Hashable, V](Mapping[K, V]):
    """An immutable snapshot of a `ShardedMap`."""

    __slots__ = ("_hash_key", "_shards", "_source_map", "_view_sequence", "_written_key_history")

    def __init__(
        self,
        parts: tuple[dict[K, V], ...],
        number_of: Callable[[K], int],
        owner: object,
        number: int,
        written: tuple[frozenset[K], ...],
    ) -> None:
        """Keep the shards, which are no longer written.

        Args:
            parts: The parts.
            number_of: See `ShardedMap`.
            owner: The map that it is a view of.
            number: How many views there were before it.
            written: The keys written between the last views, the last one's last.
        """
        self._shards = parts
        self._hash_key = number_of
        self._source_map = owner
        self._view_sequence = number
        self._written_key_history = written

    def written_since(self, before: ShardedMapView[K, V]) -> set[K] | None:
        """Return the keys written since an earlier view, or None if they are no longer tracked."""
        needed = self._view_sequence - before._view_sequence
        if self._source_map is not before._source_map or not 0 <= needed <= len(
            self._written_key_history
        ):
            return None
        recent = self._written_key_history[len(self._written_key_history) - needed :]
        return {key for keys in recent for key in keys}

    @property
    def parts(self) -> tuple[dict[K, V], ...]:
        """The parts, only to be read."""
        return self._shards

    def __getitem__(self, key: K) -> V:
        return self._shards[self._hash_key(key) % len(self._shards)][key]

    def __iter__(self) -> Iterator[K]:
        for part in self._shards:
            yield from part

    def __len__(self) -> int:
        return sum(map(len, self._shards))


def changed_keys[K: Hashable, V](before: Mapping[K, V], after: Mapping[K, V]) -> list[K]:
    """Return the keys whose values are not the same object.

    Of two views of one `ShardedMap` only the parts that were written in between are compared.
    """
    if isinstance(before, ShardedMapView) and isinstance(after, ShardedMapView):
        written = after.written_since(before)
        if written is not None:
            return [key for key in written if before.get(key) is not after.get(key)]
        return [
            key
            for old, new in zip(before.parts, after.parts, strict=True)
            if old is not new
            for key in changed_keys(old, new)
        ]
    changed = [key for key, value in after.items() if before.get(key) is not value]
    return changed + [key for key in before if key not in after]


class ShardedMap[K: Hashable, V]:
    """A map that is written by one thread, with views for others. Its order is not defined."""

    def __init__(
        self,
        *,
        parts: int = _SHARD_COUNT,
        number_of: Callable[[K], int] = _stable_hash,
        written_keys_max: int = _WRITTEN_KEYS_MAX,
    ) -> None:
        """Start empty.

        Args:
            parts: How many parts there are: about the square root of the number of entries.
            number_of: Gives the number that decides, modulo `parts`, which part a key is in.
            written_keys_max: How many keys written between the last views are remembered.
        """
        self._hash_key = number_of
        self._written_keys_max = written_keys_max
        self._shards: list[dict[K, V]] = [{} for _ in range(parts)]
        self._is_shard_shared = [False] * parts
        self._cached_view: ShardedMapView[K, V] | None = None
        self._view_sequence = 0
        self._keys_written_since_view: set[K] = set()
        self._written_key_history: tuple[frozenset[K], ...] = ()

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def __iter__(self) -> Iterator[K]:
        for part in self._shards:
            yield from part

    def get(self, key: K) -> V | None:
        """Return a value, or None."""
        return self._shards[self._hash_key(key) % len(self._shards)].get(key)

    def put(self, key: K, value: V) -> None:
        """Set a value."""
        self._writable_shard(self._hash_key(key) % len(self._shards))[key] = value
        self._track_written_key(key)

    def drop(self, key: K) -> None:
        """Remove a key; one that is not there is fine."""
        number = self._hash_key(key) % len(self._shards)
        if key in self._shards[number]:
            del self._writable_shard(number)[key]
            self._track_written_key(key)

    def view(self) -> ShardedMapView[K, V]:
        """Return the map as it is now; later changes do not show in it."""
        if self._cached_view is None:
            self._record_written_keys()
            self._cached_view = ShardedMapView(
                tuple(self._shards),
                self._hash_key,
                self,
                self._view_sequence,
                self._written_key_history,
            )
            self._is_shard_shared = [True] * len(self._shards)
        return self._cached_view

    def copy(self) -> ShardedMap[K, V]:
        """Return another map with the same entries; parts are copied once one of both writes."""
        parts = self.view().parts
        clone: ShardedMap[K, V] = ShardedMap(
            parts=0, number_of=self._hash_key, written_keys_max=self._written_keys_max
        )
        clone._shards, clone._is_shard_shared = list(parts), [True] * len(parts)
        return clone

    def _record_written_keys(self) -> None:
        """Number the next view and record the keys written before it, within the limits."""
        self._view_sequence += 1
        if not self._written_keys_max:
            return
        kept: list[frozenset[K]] = []
        size = 0
        for keys in (
            frozenset(self._keys_written_since_view),
            *reversed(self._written_key_history[1 - _TRACKED_VIEWS_MAX :]),
        ):
            size += len(keys) + 1
            if size > self._written_keys_max:
                break
            kept.append(keys)
        self._written_key_history = tuple(reversed(kept))
        self._keys_written_since_view = set()

    def _track_written_key(self, key: K) -> None:
        """Note that a key was written, up to the number that is remembered."""
        if len(self._keys_written_since_view) <= self._written_keys_max:
            self._keys_written_since_view.add(key)

    def _writable_shard(self, number: int) -> dict[K, V]:
        """Return a shard for writing, copying it first if a view shares it."""
        self._cached_view = None
        if self._is_shard_shared[number]:
            self._shards[number] = dict(self._shards[number])
            self._is_shard_shared[number] = False
        return self._shards[number]
