"""Decides whether a project's write makes a release, and which releases are kept."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.revisions import has_same_content
from dray.model import GitCommit, ProjectSource, ServiceRecord
from dray.scheduler.commands.core.image_table import get_tag, is_same_image, read_image
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import release_key
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.release_records import ReleasedService, ReleaseRecord
from dray.scheduler.store.core.releases import (
    RELEASES_MAX,
    build_release,
    choose_revert_release,
    find_last_deployment,
    find_released_revision,
    limit_changes,
    list_changes,
    list_releases,
    mark_reverted,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Delete, Operation, Put
from dray.views import ServiceChange, TagPin
from dray.views.text import RESTART_PATH, abbreviate_commit, join_truncated

_PATHS_SHOWN_MAX: Final = 3  # of one service in a release's changes
_PATH_CHARS_MAX: Final = 60
_NO_CONTENT_PATHS: Final = frozenset({RESTART_PATH, "deploy.replicas"})


@dataclass(frozen=True, slots=True)
class ReleaseOrigin:
    """Where the content of a write comes from.

    Attributes:
        commit: The commit of its files; None: unknown.
        restored: The release that it returns to; None: it is no revert of the project.
        is_for_run: It is what a one-off run needs.
    """

    commit: GitCommit | None = None
    restored: ReleaseRecord | None = None
    is_for_run: bool = False


UNKNOWN_ORIGIN: Final = ReleaseOrigin()


class ReleaseHistory:
    """The releases of a project during one write, newest first."""

    def __init__(self, snapshot: Snapshot, project: str, origin: ReleaseOrigin) -> None:
        self._snapshot = snapshot
        self._project = project
        self._origin = origin
        self.releases = list_releases(snapshot, project)
        self.next_number = self.releases[0].number + 1 if self.releases else 1

    def build_next(
        self,
        record: ProjectRecord,
        contents: Mapping[str, ServiceRecord | None],
        changes: Sequence[ServiceChange],
        *,
        has_new_images: bool,
    ) -> ReleaseRecord | None:
        """Return the release that the write makes; None: it changes no part of one.

        Args:
            record: The project afterwards.
            contents: The revisions that bring a new content, by service; None: it is removed.
        """
        last, stored = next(iter(self.releases), None), self._snapshot.projects.get(self._project)
        if record.is_removing or not (last or contents):
            return None
        old = {entry.service: entry.service_revision for entry in last.services} if last else {}
        new = {name: number for name, number in old.items() if name not in contents}
        new |= {name: revision.revision for name, revision in contents.items() if revision}
        release = build_release(record, self.next_number, new)
        before = build_release(stored, 0, old) if stored and last else None
        details = {change.service: _summarize(change) for change in changes if change.changes}
        texts = list_changes(before, release, details)
        if not (texts or has_new_images):
            return None
        restored = self._origin.restored
        commit = self._origin.commit or self._find_restored_commit(release, contents)
        return replace(
            release,
            source=with_commit(record.source, commit),
            reverted_from=restored.number if restored else 0,
            changes=limit_changes(texts or ["images"]),
            is_incidental=not (contents or restored) and (self._origin.is_for_run or not texts),
        )

    def _find_restored_commit(
        self, release: ReleaseRecord, contents: Mapping[str, ServiceRecord | None]
    ) -> GitCommit | None:
        """Return the commit of the earlier release that the revert of a service has arrived at."""
        if not contents or not all(one and one.reverted_from for one in contents.values()):
            return None
        entries = {*release.services}

        def is_restored(entry: ReleasedService) -> bool:
            old = find_released_revision(self._snapshot, self._project, entry)
            new = contents.get(entry.service)
            return old is not None and new is not None and has_same_content(old, new)

        for earlier in self.releases:
            differing = {*earlier.services} - entries
            if len(earlier.services) == len(entries) and all(map(is_restored, differing)):
                return earlier.source.commit if earlier.source else None
        return None

    def append(
        self,
        release: ReleaseRecord,
        ended: Sequence[ReleaseRecord],
        revisions: Sequence[ServiceRecord],
        kept_max: int,
    ) -> None:
        """Add the write's release, which brings `revisions`, after the `ended` ones."""
        earlier = mark_reverted(self._snapshot, ended, revisions)
        if earlier:  # an apply that made no release may have named other files
            last, source = earlier[0], self._snapshot.projects[self._project].source
            commit = last.source.commit if last.source else None
            # The first run of a profile's service makes no release either.
            named = {image.tag for image in last.images}
            pins = self._snapshot.tag_pins.get(self._project, ())
            images = (*last.images, *(image for image in pins if image.tag not in named))
            earlier[0] = replace(last, source=with_commit(source, commit), images=images)
        if release.reverted_from:
            earlier = [
                replace(one, is_reverted=True) if one.number > release.reverted_from else one
                for one in earlier
            ]
        releases = [release, *earlier]
        needed = find_last_deployment(releases), choose_revert_release(releases)
        count = max(2, min(RELEASES_MAX, kept_max))
        self.releases = [*releases[:count], *(one for one in releases[count:] if one in needed)]

    def build_table(self) -> Mapping[tuple[str, int], ReleaseRecord]:
        """Return `Snapshot.releases` after the write."""
        table = {
            key: one for key, one in self._snapshot.releases.items() if key[0] != self._project
        }
        return table | {(self._project, release.number): release for release in self.releases}

    def list_writes(self) -> Iterator[Operation]:
        """Yield the writes of the releases that are new, changed or no longer kept."""
        stored = {
            key[1]: one for key, one in self._snapshot.releases.items() if key[0] == self._project
        }
        for release in self.releases:
            if stored.pop(release.number, None) != release:
                yield Put(release_key(self._project, release.number), encode(release))
        yield from (Delete(release_key(self._project, number)) for number in stored)


def find_build_commit(
    record: ServiceRecord, meaning: TagPin | None, earlier: Sequence[ServiceRecord]
) -> GitCommit | None:
    """Return the commit that a new revision's image was built from, if it is not the revision's.

    Args:
        meaning: What the image's name means in the project. It has only a commit's id.
        earlier: The service's kept revisions, which may know the rest.
    """
    image = read_image(record.spec)
    known = [one.code_commit for one in earlier if is_same_image(image, read_image(one.spec))]
    if meaning is None or not is_same_image(image, meaning):
        commit = next(iter(known), None) if image and image.reference else None
    elif meaning.commit:
        matching = (one for one in known if one and one.id == meaning.commit)
        commit = next(matching, GitCommit(meaning.commit))
    else:
        return None
    return None if commit and record.commit and commit.id == record.commit.id else commit


def describe_kept_builds(
    release: ReleaseRecord, services: Iterable[ServiceRecord]
) -> tuple[str, ...]:
    """Return a remark if services run images that were built from other commits than a release."""
    own = release.source.commit.id if release.source and release.source.commit else ""
    meanings = {image.tag: image for image in release.images if not image.service}
    names: dict[str, list[str]] = {}
    for record in services:
        meaning = meanings.get(get_tag(record.spec))
        is_other = meaning is not None and meaning.commit not in ("", own)
        if meaning and is_other and is_same_image(read_image(record.spec), meaning):
            names.setdefault(abbreviate_commit(meaning.commit), []).append(record.spec.name)
    remarks = [
        f"{join_truncated(sorted(group), _PATHS_SHOWN_MAX)}: image from {commit}"
        for commit, group in sorted(names.items())
    ]
    return (join_truncated(remarks, _PATHS_SHOWN_MAX),) if remarks else ()


def with_commit(source: ProjectSource | None, commit: GitCommit | None) -> ProjectSource | None:
    """Return a project's source with another commit."""
    if source is None and commit is None:
        return None
    return replace(source or ProjectSource(), commit=commit)


def _summarize(change: ServiceChange) -> str:
    """Return the paths that differ in a service; their values may be secret."""
    paths = (item.path for item in change.changes if item.path not in _NO_CONTENT_PATHS)
    return join_truncated([path[:_PATH_CHARS_MAX] for path in paths], _PATHS_SHOWN_MAX)
