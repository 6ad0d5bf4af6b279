"""Decides what a new version of a local directory changes in its volume.

dray changes or removes only a file that it has written, and that nothing has changed since. The
node's record of the file gives that right. Earlier versions only tell what the user wants: whether
a difference is an edit, and whether a missing file was deleted or was never in that checkout.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from dray.cluster.directories import (
    EMPTY_DIGEST,
    PLACEHOLDER_FILE_NAMES,
    Entry,
    EntryFlag,
    EntryKind,
    Manifest,
)

# What a umask gives to a checkout's files: a change to one of these is no decision of a user.
_CHECKOUT_MODES: Final = frozenset({0o644, 0o664, 0o666, 0o755, 0o775})


class Right(enum.IntEnum):
    """What dray may do with a file; each right includes the lower ones."""

    NONE = 0
    REPLACE = 1
    """A user has allowed that, or it has the content that dray wrote with another time."""
    REMOVE = 2
    """It is exactly as dray wrote it."""


class Present(NamedTuple):
    """What a volume has at a path.

    Attributes:
        names: Those in a directory.
    """

    entry: Entry
    right: Right = Right.NONE
    names: tuple[str, ...] = ()


@dataclass(slots=True)
class MergePlan:
    """The changes to a volume, in the order of the attributes; none are made after a conflict.

    Attributes:
        removals: Children first. A directory stays if something is left in it.
        writes: Parents first, with the owner and mode to give them.
        adjustments: Only their owner or mode changes.
        replaced: The paths of the writes that take the place of a file.
        conflicts: Edited files that dray may not replace.
        kept: Files that no longer exist locally, and stay.
        differing: Other files that stay unlike the local ones.
    """

    removals: list[Entry] = field(default_factory=list)
    writes: list[Entry] = field(default_factory=list)
    adjustments: list[Entry] = field(default_factory=list)
    replaced: set[str] = field(default_factory=set)
    conflicts: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    differing: list[str] = field(default_factory=list)

    @property
    def changed_count(self) -> int:
        """How many files and links change."""
        return len({*list_files(self.removals), *list_files(self.writes)}) + len(self.adjustments)


def list_files(entries: Sequence[Entry]) -> list[str]:
    """Return the paths of the files and links."""
    return [entry.path for entry in entries if entry.kind is not EntryKind.DIRECTORY]


def select_overwritable(new: Manifest, paths: Sequence[str]) -> Iterator[Entry]:
    """Yield the entries at or below some paths that a user may let replace what a volume has.

    A database never does. Neither does an empty file, which often stands in for one.
    """
    wanted = set(paths)
    for entry in new.entries:
        is_named = not wanted.isdisjoint(("", *_list_parents(entry.path), entry.path))
        is_stand_in = entry.flags & EntryFlag.PLACEHOLDER or entry.content == EMPTY_DIGEST
        if is_named and not is_stand_in and not entry.flags & EntryFlag.DATA:
            yield entry


def plan_merge(
    new: Manifest,
    shipped: Sequence[Manifest],
    interrupted: Manifest | None,
    read: Callable[[str], Present | None],
    was_removed: Callable[[str], bool],
) -> MergePlan:
    """Return the changes that bring a version into a volume.

    Args:
        shipped: The last version of each checkout that the volume has received, oldest first.
        interrupted: A version of which it has received only a part.
        read: Returns what the volume has at a path, without following links.
        was_removed: Returns whether dray's last change to a path was to remove it.
    """
    if new.is_baseline:
        return MergePlan()
    plan = _Merge(new, shipped, interrupted, cache(read), was_removed).plan()
    if new.edited_since_unix_s:
        return MergePlan(conflicts=[*plan.conflicts, *list_files(plan.writes)])
    return plan


class _Merge:
    def __init__(
        self,
        new: Manifest,
        shipped: Sequence[Manifest],
        interrupted: Manifest | None,
        read: Callable[[str], Present | None],
        was_removed: Callable[[str], bool],
    ) -> None:
        self._new, self._read, self._was_removed = new, read, was_removed
        self._entries = _index(new)
        by_origin = {manifest.origin: _index(manifest) for manifest in shipped}
        self._own = by_origin.get(new.origin, {})
        self._last = by_origin[shipped[-1].origin] if shipped else {}
        # A checkout that deploys for the first time may be a clone of any of the others.
        self._earlier = [self._own, self._last] if self._own else list(by_origin.values())
        self._partial = _index(interrupted) if interrupted else {}
        self._follows_own_attempt = interrupted is not None and interrupted.origin == new.origin
        self._default_modes = _list_default_modes(new)
        self._result = MergePlan()
        self._removed: set[str] = set()
        self._written: dict[str, Entry] = {}

    def plan(self) -> MergePlan:
        self._plan_removals()
        for entry in self._new.entries:
            found = None if entry.path in self._removed else self._read(entry.path)
            if found is None:
                self._plan_missing(entry)
            elif not entry.flags & EntryFlag.PLACEHOLDER:
                self._plan_existing(entry, found)
        return self._result

    def _plan_removals(self) -> None:
        earlier, left_out = self._last | self._own | self._partial, set(self._new.left_out)
        # An empty or missing directory is a fresh checkout, or an unmounted disk.
        has_files = any(
            _is_content(entry) and entry.path.rpartition("/")[2] not in PLACEHOLDER_FILE_NAMES
            for entry in self._new.entries
        )
        for path, old in sorted(earlier.items(), reverse=True):
            new = self._entries.get(path)
            is_retyped = new and new.kind is not old.kind and not new.flags & EntryFlag.PLACEHOLDER
            if (new and not is_retyped) or old.flags & (EntryFlag.DATA | EntryFlag.PLACEHOLDER):
                continue
            if not left_out.isdisjoint(("", *_list_parents(path), path)):
                continue
            present = self._read(path)
            if present is None or (new and new.kind is present.entry.kind):
                continue
            # Another checkout lacks whatever is not in version control.
            was_here = path in self._own or (self._follows_own_attempt and path in self._partial)
            is_restored = self._was_removed(path)
            is_wanted = is_retyped or (was_here and has_files and not is_restored)
            is_empty = all(f"{path}/{name}" in self._removed for name in present.names)
            if is_wanted and is_empty and present.right is Right.REMOVE:
                self._removed.add(path)
                self._result.removals.append(present.entry)
            elif not new and old.kind is not EntryKind.DIRECTORY:
                self._result.kept.append(path)

    def _plan_missing(self, new: Entry) -> None:
        """Add a file, unless a container has removed this very version of it."""
        if self._is_edited(new) or new.path in self._removed or self._was_removed(new.path):
            self._add(new)
        elif _is_content(new):
            self._result.differing.append(new.path)

    def _plan_existing(self, new: Entry, found: Present) -> None:
        present, own = found.entry, self._own.get(new.path)
        old = self._last.get(new.path, own)
        wanted = _merge_attributes(new, old, own, present, self._default_modes)
        # An owner or a mode that a container has set stays.
        shipped = [entry for entry in (old, own) if entry and found.right]
        adjusted = wanted
        if not any((entry.uid, entry.gid) == (present.uid, present.gid) for entry in shipped):
            adjusted = adjusted._replace(uid=present.uid, gid=present.gid)
        if not any(entry.mode == present.mode for entry in shipped):
            adjusted = adjusted._replace(mode=present.mode)
        if new.has_content_of(present):
            if not _has_same_attributes(adjusted, present):
                self._result.adjustments.append(adjusted)
            if adjusted != wanted:
                self._result.differing.append(new.path)
            return
        # Users create an empty file, such as acme.json, so that Docker mounts no directory there.
        if new.content == EMPTY_DIGEST and (old is None or not old.size_bytes):
            return
        is_database = new.flags & EntryFlag.DATA and present.content != EMPTY_DIGEST
        if found.right and present.kind is new.kind and not is_database:
            self._result.writes.append(adjusted)
            self._result.replaced.add(new.path)
        elif self._is_edited(new):
            self._result.conflicts.append(new.path)
        else:
            self._result.differing.append(new.path)

    def _is_edited(self, new: Entry) -> bool:
        return not any(new.has_content_of(entries.get(new.path)) for entries in self._earlier)

    def _add(self, entry: Entry) -> None:
        """Add a write, after those of the parents that a container has removed."""
        for path in _list_parents(entry.path):
            if path in self._written:
                continue
            if (parent := self._read(path)) is None:
                self._create(self._entries[path])
            elif parent.entry.kind is not EntryKind.DIRECTORY:
                self._result.conflicts.append(entry.path)
                return
        self._create(entry)

    def _create(self, entry: Entry) -> None:
        """Write a new file; if it has its directory's owner locally, it does in the volume too."""
        path = entry.path.rpartition("/")[0]
        local, found = self._entries[path], self._read(path)
        parent = self._written.get(path, found.entry if found else local)
        # Docker creates directories for root, which says nothing about who uses them.
        if (entry.uid, entry.gid) == (local.uid, local.gid) and parent.uid:
            entry = entry._replace(uid=parent.uid, gid=parent.gid)
        self._written[entry.path] = entry
        self._result.writes.append(entry)


def _list_default_modes(manifest: Manifest) -> frozenset[int]:
    """Return the modes that a checkout's umask may have given; GitLab's is 0, and some are 077."""
    root_mode = manifest.entries[0].mode
    is_umask = any(entry.mode == root_mode & 0o666 for entry in manifest.entries[1:])
    return _CHECKOUT_MODES | {root_mode, root_mode & 0o666} if is_umask else _CHECKOUT_MODES


def _merge_attributes(
    new: Entry, old: Entry | None, own: Entry | None, present: Entry, default_modes: frozenset[int]
) -> Entry:
    """Return an entry with the volume's owner and mode, unless a user has changed them.

    Checkouts differ in both without any decision. `own` is what this one has shipped before.
    """
    merged = new._replace(mode=present.mode, uid=present.uid, gid=present.gid)
    if old is None:
        return merged
    if own is not None and own.flags & EntryFlag.PLACEHOLDER:
        own = None
    is_chowned = own is None or (own.uid, own.gid) != (new.uid, new.gid)
    if new.flags & EntryFlag.OWNER_CHOSEN and is_chowned:
        merged = merged._replace(uid=new.uid, gid=new.gid)
    if new.flags & EntryFlag.MODE_GUESSED:
        return merged
    if own is not None and not own.flags & EntryFlag.MODE_GUESSED:
        is_chosen = new.mode != own.mode
    else:
        is_chosen = new.mode not in default_modes
    old_mode = present.mode if old.flags & EntryFlag.MODE_GUESSED else old.mode
    is_chosen = is_chosen or (new.kind is EntryKind.FILE and bool((new.mode ^ old_mode) & 0o100))
    return merged._replace(mode=new.mode) if is_chosen else merged


def _index(manifest: Manifest) -> dict[str, Entry]:
    return {entry.path: entry for entry in manifest.entries}


def _has_same_attributes(one: Entry, other: Entry) -> bool:
    return (one.mode, one.uid, one.gid) == (other.mode, other.uid, other.gid)


def _is_content(entry: Entry) -> bool:
    return entry.kind is not EntryKind.DIRECTORY and not entry.flags & EntryFlag.PLACEHOLDER


def _list_parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, outermost first, without the root."""
    return (path[:index] for index, letter in enumerate(path) if letter == "/")
