"""Tells a tag that a user has set on a node from one that merely lies there. Pure.

For a command on a node, a tag means that node's image. But the project may have got another image
since the tag was set, from a laptop, from git or by a revert. So it records what the tag named when
it last looked, and only a change counts. Docker's own times cannot decide that: the classic store
has none for a pull or a load, and both stores keep one time for all the names of an image.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final

from dray.images import full_name, names_registry
from dray.scheduler.commands.core.image_table import ImageTable, get_digest, get_tag, read_image
from dray.scheduler.features.images.core.findings import QUERIED_NODES_MAX, Findings
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageInfo, SeenTag, Takeover

_CONTENT_DIGITS: Final = 12


def get_content(image: ImageInfo) -> str:
    """Return what identifies an image on a node; the id, if an older node reports no content."""
    return image.content_digest or image.image_id


def get_age_s(image: ImageInfo) -> float:
    """Return the time since a node got an image at the latest."""
    return next((age_s for age_s in (image.tag_age_s, image.age_s) if age_s is not None), math.inf)


def may_be_pulled(reference: str, image: ImageInfo) -> bool:
    """Return whether an image may be a registry's; containerd's store gives all a digest."""
    has_other_digest = bool(set(image.digests) - {image.image_id})
    return has_other_digest or (bool(image.digests) and names_registry(reference))


def is_only_on_nodes(reference: str, images: Iterable[ImageInfo]) -> bool:
    """Return whether nodes have built or loaded an image, so that no registry is expected."""
    present = [image for image in images if image.image_id]
    return bool(present) and not any(may_be_pulled(reference, image) for image in present)


class NodeTags:
    """One tag on the nodes, compared with what a project has last seen of it."""

    def __init__(
        self,
        table: ImageTable,
        findings: Findings,
        reference: str,
        own_node: str,
        now_unix_s: float,
    ) -> None:
        """Take the node on which the command runs; empty: none."""
        self._table, self._findings, self._reference = table, findings, reference
        self._tag, self._own_node, self._now_unix_s = full_name(reference), own_node, now_unix_s
        self._seen = {seen.node: seen for seen in table.list_seen_tags(self._tag)}

    def find_own(self) -> ImageInfo | None:
        """Return the image on the command's node, without an id if it has none; None: unknown."""
        nodes = [self._own_node] if self._own_node else []
        return self._findings.find_images([self._reference], nodes).get(self._own_node)

    def is_set_by_user(
        self, own: ImageInfo, takeover: Takeover | None, *, is_foreign: bool
    ) -> bool:
        """Return whether the command's node has got its image since the project chose one.

        Args:
            takeover: The project's import.
            is_foreign: dray has pulled that image for another project.
        """
        seen, chosen_unix_s = self._seen.get(self._own_node), self._find_choice_unix_s()
        if seen is not None and seen.content:
            return self._has_moved(seen, own)
        # A node that lacks a tag gets it with the first image that dray pulls there.
        deployed = filter(None, map(read_image, self._table.list_followers(self._tag)))
        if is_foreign or any(get_digest(image) in own.digests for image in deployed):
            return False
        known = self._table.list_known_digests(self._tag)
        is_known = not set(known).isdisjoint(own.digests)
        if seen is not None:
            return not is_known and self._has_moved(seen, own)
        # Earlier releases left the tag at the first image, whose time any other name renews.
        if is_known and known[0] in own.digests:
            return False
        if own.tag_age_s is not None and 0 <= own.tag_age_s < self._now_unix_s - chosen_unix_s:
            return True
        # An import keeps the images that run, whereas Compose's next `up` would take the tag.
        if takeover is None or takeover.node != self._own_node:
            return False
        return not is_known and chosen_unix_s <= takeover.started_unix_s

    def is_removed_by_user(self) -> bool:
        """Return whether the command's node has lost the tag after `down`, to get a new image.

        While a service is deployed, a missing tag is rather the work of a prune.
        """
        seen = self._seen.get(self._own_node)
        if seen is None or not seen.content or self._table.list_followers(self._tag):
            return False
        return (own := self.find_own()) is not None and not own.image_id

    def has_moved_since_choice(self, node: str, image: ImageInfo) -> bool:
        """Return whether any node's tag is known to have changed after the project's choice."""
        if (seen := self._seen.get(node)) is None:
            meaning = self._table.find_meaning(self._tag)
            return meaning is not None and node in meaning.nodes
        return seen.seen_unix_s >= self._find_choice_unix_s() and self._has_moved(seen, image)

    def find_tracked(self) -> dict[str, ImageInfo]:
        """Return the images on the command's node and on those that were looked at before."""
        return self._findings.find_images([self._reference], sorted({*self._seen, self._own_node}))

    def record(self, found: Mapping[str, ImageInfo]) -> None:
        """Store what the nodes have, after the choice. Unchanged tags leave the table as it is.

        Another node's change stays news for a command there, until the project chooses again.
        """
        chosen_unix_s = self._find_choice_unix_s()
        due = {
            node: image
            for node, image in found.items()
            if (seen := self._seen.get(node)) is None
            or seen.seen_unix_s < chosen_unix_s
            or (node == self._own_node and seen.content != _abbreviate(image))
        }
        seen_tags = add_seen_tags(self._seen.values(), due, self._now_unix_s, self._own_node)
        self._table.record_seen_tags(self._tag, seen_tags)

    def _has_moved(self, seen: SeenTag, image: ImageInfo) -> bool:
        """Return whether a tag has changed since it was seen, unless a later choice is known.

        A choice may not have looked: a revert never does, and a node may be down.
        """
        tagged_unix_s = self._now_unix_s - get_age_s(image)
        is_superseded = seen.seen_unix_s < tagged_unix_s < self._find_choice_unix_s()
        return _abbreviate(image) != seen.content and not is_superseded

    def _find_choice_unix_s(self) -> float:
        return self._table.find_choice_unix_s(self._tag)


def add_seen_tags(
    seen: Iterable[SeenTag], found: Mapping[str, ImageInfo], now_unix_s: float, own_node: str
) -> tuple[SeenTag, ...]:
    """Return the records of a tag with those of a lookup. The oldest go if there are too many."""
    records = {record.node: record for record in seen}
    records |= {node: SeenTag(node, _abbreviate(one), now_unix_s) for node, one in found.items()}
    newest = sorted(records.values(), key=lambda one: (one.node == own_node, one.seen_unix_s))
    return tuple(sorted(newest[-QUERIED_NODES_MAX:], key=lambda record: record.node))


def list_retagged_nodes(
    snapshot: Snapshot, project: str, tag: str, found: Mapping[str, ImageInfo], own_node: str
) -> list[str]:
    """Return those of some nodes on which a pull moves a tag.

    The command's own node always does. Elsewhere the tag stays if it names a user's build, or if
    another project has it: a command there would deploy an image that nobody has pulled for it.
    """
    others = [node for node, one in found.items() if node != own_node and may_be_pulled(tag, one)]
    is_shared = bool(others) and (
        any(
            one.project != project and get_tag(one.spec) == tag
            for one in snapshot.services.values()
        )
    )
    return [*([own_node] if own_node in found else []), *([] if is_shared else others)]


def _abbreviate(image: ImageInfo) -> str:
    return get_content(image)[-_CONTENT_DIGITS:]
