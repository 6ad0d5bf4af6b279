"""Decides what a new version of a local directory changes in its volume.

Each path is compared three ways: as it was last shipped, as it is shipped now, and as it is in the
volume. Only what no container has touched is replaced or removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from dray.cluster.directories import EMPTY_DIGEST, Entry, EntryFlag, EntryKind, Manifest

# What a umask gives to a checkout's files: a change to one of these is no decision of a user.
_CHECKOUT_MODES: Final = frozenset({0o644, 0o664, 0o755, 0o775})
# Git keeps an otherwise empty directory only with such a file in it.
_KEEPER_NAMES: Final = frozenset({".gitkeep", ".gitignore", ".keep"})
_DEPARTURE_LAG_S: Final = 10.0  # until a node notes that a volume has left its directory


class Present(NamedTuple):
    """What a volume has at a path.

    Attributes:
        names: Those in a directory.
    """

    entry: Entry
    names: tuple[str, ...] = ()
    modified_unix_s: float = 0.0


@dataclass(slots=True)
class MergePlan:
    """The changes to a volume, in the order of the attributes; none are made after a conflict.

    Attributes:
        removals: Children first. A directory stays if something is left in it.
        writes: Parents first, with the owner and mode to give them.
        adjustments: Only their owner or mode changes.
        kept: Files that no longer exist locally, but are not this checkout's to remove.
    """

    removals: list[Entry] = field(default_factory=list)
    writes: list[Entry] = field(default_factory=list)
    adjustments: list[Entry] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)

    @property
    def changed_count(self) -> int:
        """How many files and links change."""
        changed = (*self.removals, *self.writes)
        files = {entry.path for entry in changed if entry.kind is not EntryKind.DIRECTORY}
        return len(files) + len(self.adjustments)


def plan_merge(
    new: Manifest,
    shipped: Sequence[Manifest],
    interrupted: Manifest | None,
    read: Callable[[str], Present | None],
) -> MergePlan:
    """Return the changes that bring a version into a volume.

    Args:
        shipped: The last version of each checkout that the volume has received, oldest first.
        interrupted: A version of which it has received only a part.
        read: Returns what the volume has at a path, without following links.
    """
    if new.is_baseline:
        return MergePlan()
    return _Merge(new, shipped, interrupted, cache(read)).plan()


class _Merge:
    def __init__(
        self,
        new: Manifest,
        shipped: Sequence[Manifest],
        interrupted: Manifest | None,
        read: Callable[[str], Present | None],
    ) -> None:
        self._new, self._shipped, self._read = new, shipped, read
        self._entries = {entry.path: entry for entry in new.entries}
        self._partial = {entry.path: entry for entry in interrupted.entries} if interrupted else {}
        self._follows_own_attempt = interrupted is not None and interrupted.origin == new.origin
        self._base: dict[str, Entry] = {}
        # An import reads single files on the node, where a container may have written them.
        self._imported: set[str] = set()
        for manifest in shipped:
            is_foreign = manifest.is_baseline and manifest.origin != new.origin
            for entry in manifest.entries:
                if not entry.flags & EntryFlag.PLACEHOLDER or entry.path not in self._base:
                    self._base[entry.path] = entry
                    self._imported.discard(entry.path)
                    if is_foreign and entry.flags & EntryFlag.MOUNTED and entry.size_bytes:
                        self._imported.add(entry.path)
        own = (manifest for manifest in shipped if manifest.origin == new.origin)
        self._own = {entry.path: entry for manifest in own for entry in manifest.entries}
        self._result = MergePlan()
        self._removed: set[str] = set()
        self._written: set[str] = set()

    def plan(self) -> MergePlan:
        self._plan_removals()
        for entry in self._new.entries:
            old = self._base.get(entry.path)
            if not (self._partial and self._plan_revert(entry, old)):
                self._plan_entry(entry, old)
        return self._result

    def _plan_removals(self) -> None:
        own = self._list_comparable(self._new.origin)
        last = self._list_comparable(self._shipped[-1].origin) if self._shipped else set()
        left_out = set(self._new.left_out)
        # An empty or missing directory is a fresh checkout, or an unmounted disk.
        has_files = any(
            _is_content(entry) and entry.path.rpartition("/")[2] not in _KEEPER_NAMES
            for entry in self._new.entries
        )
        for path in sorted(own | last, reverse=True):
            old, new = self._base[path], self._entries.get(path)
            is_retyped = new and new.kind is not old.kind and not new.flags & EntryFlag.PLACEHOLDER
            if (new and not is_retyped) or old.flags & (EntryFlag.DATA | EntryFlag.PLACEHOLDER):
                continue
            if not left_out.isdisjoint((path, *_list_parents(path))):
                continue
            if (present := self._read(path)) is None:
                continue
            is_unused = all(f"{path}/{name}" in self._removed for name in present.names)
            is_allowed = is_retyped or (path in own and has_files)
            if is_allowed and is_unused and old.has_content_of(present.entry):
                self._removed.add(path)
                self._result.removals.append(old)
            elif not new and old.kind is not EntryKind.DIRECTORY:
                self._result.kept.append(path)

    def _list_comparable(self, origin: str) -> set[str]:
        """Return the paths from a checkout that the new version would list, if they existed."""
        return {
            entry.path
            for manifest in self._shipped
            if manifest.origin == origin
            and manifest.edited_since_unix_s >= self._new.edited_since_unix_s
            for entry in manifest.entries
        }

    def _plan_revert(self, new: Entry, old: Entry | None) -> bool:
        """Write an unedited file that the interrupted version has changed; return whether so."""
        partial = self._partial.get(new.path)
        is_plain = _is_content(new) and not new.flags & EntryFlag.DATA
        if not (is_plain and new.has_content_of(old)) or new.has_content_of(partial):
            return False
        found = self._read(new.path)
        if found is None and partial is None and self._follows_own_attempt:
            self._write(new)
            return True
        if found is None or partial is None or not _is_content(partial):
            return False
        is_comparable = partial.kind is new.kind and not partial.flags & EntryFlag.DATA
        if not (is_comparable and partial.has_content_of(found.entry)):
            return False
        self._write(_merge_attributes(new, old, self._own.get(new.path), found.entry))
        return True

    def _plan_entry(self, new: Entry, old: Entry | None) -> None:
        is_placeholder = new.flags & EntryFlag.PLACEHOLDER
        is_edited = not new.has_content_of(old)
        before = self._own.get(new.path, old)
        if before and not is_edited and (is_placeholder or _has_same_attributes(before, new)):
            return
        found = None if new.path in self._removed else self._read(new.path)
        if found is None:
            was_shipped = old and _is_content(old) and new.path not in self._removed
            if is_edited and not was_shipped:
                self._write(new)
            elif is_edited and not is_placeholder:  # a container has removed it
                self._result.conflicts.append(new.path)
            return
        present = found.entry
        if is_placeholder or (old is None and new.content == EMPTY_DIGEST):
            return
        adjusted = _merge_attributes(new, old, self._own.get(new.path), present)
        if not is_edited or new.has_content_of(present):
            if not _has_same_attributes(adjusted, present):
                self._result.adjustments.append(adjusted._replace(kind=present.kind))
        elif self._is_replaceable(new, old, found):
            self._write(adjusted)
        else:
            self._result.conflicts.append(new.path)

    def _is_replaceable(self, new: Entry, old: Entry | None, found: Present) -> bool:
        present = found.entry
        if present.kind is not new.kind:
            return False
        if present.has_content_of(self._partial.get(new.path)):
            return True
        if old is None:
            return 0 < found.modified_unix_s < self._new.edited_since_unix_s - _DEPARTURE_LAG_S
        if not old.has_content_of(present) or new.path in self._imported:
            return False
        return old.content == EMPTY_DIGEST or not (old.flags | new.flags) & EntryFlag.DATA

    def _write(self, entry: Entry) -> None:
        """Add a write, after those of the parents that a container has removed."""
        for path in _list_parents(entry.path):
            if path in self._written:
                continue
            if (parent := self._read(path)) is None:
                self._written.add(path)
                self._result.writes.append(self._entries[path])
            elif parent.entry.kind is not EntryKind.DIRECTORY:
                self._result.conflicts.append(entry.path)
                return
        self._written.add(entry.path)
        self._result.writes.append(entry)


def _merge_attributes(new: Entry, old: Entry | None, own: Entry | None, present: Entry) -> Entry:
    """Return an entry with the volume's owner and mode, unless only a user has changed them.

    Checkouts differ in both without any decision. `own` is what this one has shipped before.
    """
    merged = new._replace(mode=present.mode, uid=present.uid, gid=present.gid)
    if old is None:
        return merged
    if own is not None and own.flags & EntryFlag.PLACEHOLDER:
        own = None
    is_chowned = own is not None and (own.uid, own.gid) != (new.uid, new.gid)
    is_chosen = bool(new.flags & EntryFlag.OWNER_CHOSEN) and (is_chowned or own is None)
    if is_chosen and any((e.uid, e.gid) == (present.uid, present.gid) for e in (old, own) if e):
        merged = merged._replace(uid=new.uid, gid=new.gid)
    is_chosen = new.mode != own.mode if own else new.mode not in _CHECKOUT_MODES
    is_chosen = is_chosen or (new.kind is EntryKind.FILE and bool((new.mode ^ old.mode) & 0o100))
    is_untouched = any(entry.mode == present.mode for entry in (old, own) if entry)
    return merged._replace(mode=new.mode) if is_chosen and is_untouched else merged


def _has_same_attributes(one: Entry, other: Entry) -> bool:
    return (one.mode, one.uid, one.gid) == (other.mode, other.uid, other.gid)


def _is_content(entry: Entry) -> bool:
    return entry.kind is not EntryKind.DIRECTORY and not entry.flags & EntryFlag.PLACEHOLDER


def _list_parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, outermost first, without the root."""
    return (path[:index] for index, letter in enumerate(path) if letter == "/")
