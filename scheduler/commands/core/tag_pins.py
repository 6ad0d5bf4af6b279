"""Drafts the writes of what a project's image tags mean; `image_table` has the rules."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.errors import InvalidRequest
from dray.images import full_name, is_digest, is_reference
from dray.model import ImagePin, ServiceKey, ServiceRecord, StoreRevision
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.image_table import ImageTable, is_same_image, read_image
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.image_records import TagPinsRecord
from dray.scheduler.store.core.keys import project_key, tag_pins_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put
from dray.views import SeenTag, SetTagPinsResponse, TagPin

TAGS_PER_REQUEST_MAX: Final = 1_000
REMOVED_PROJECTS_MAX: Final = 1_000  # whose tags are kept; the longest unchanged one goes first
RECORD_BYTES_MAX: Final = 262_144  # about 2,000 pins; it shares a transaction with the project's


@dataclass(frozen=True, slots=True)
class TagWrites:
    """The part of a transaction that stores a project's tags; empty if they are unchanged.

    Attributes:
        pins: What the tags mean afterwards, which a release stores.
        has_new_images: A service that is not deployed gets another image, which makes a release.
    """

    compares: tuple[Compare, ...] = ()
    operations: tuple[Operation, ...] = ()
    pins: tuple[TagPin, ...] = ()
    has_new_images: bool = False


def follow_service_changes(
    snapshot: Snapshot,
    project: str,
    changed: Mapping[ServiceKey, ServiceRecord | None],
    call: WriteContext,
    *,
    restored: Sequence[TagPin] | None = None,
) -> TagWrites:
    """Return the writes that go with new revisions, and with removals (None) of services.

    Args:
        restored: The pins of the release that a revert returns to; None: it is no such revert.
    """
    tags = ImageTable(snapshot, project, call.tag_pins)
    records = [record for record in changed.values() if record is not None]
    reverted = {record.spec.name for record in records if _is_return(snapshot, tags, record)}
    for key, record in changed.items():
        if record is None and (old := snapshot.services.get(key)) is not None:
            tags.record_removal(old.spec)
    tags.record_revisions([record.spec for record in records], reverted, call.now_unix_s)
    if restored is not None:
        kept = (
            old for name, old in tags.deployed.items() if ServiceKey(project, name) not in changed
        )
        specs = [record.spec for record in (*records, *kept)]
        tags.restore(restored, specs, call.now_unix_s, changes_services=bool(changed))
    is_chosen = restored is not None or call.tag_pins is not None
    has_new_images = is_chosen and tags.has_moved_idle_names(snapshot.tag_pins.get(project, ()))
    writes = _build_writes(snapshot, project, tags)
    return dataclasses.replace(writes, has_new_images=has_new_images)


def _is_return(snapshot: Snapshot, tags: ImageTable, record: ServiceRecord) -> bool:
    """Return whether a revision goes back to an image, rather than taking a build or a pull.

    Besides a revert, that is a write of a rolled-back service as it runs, as for a new secret.
    """
    key = ServiceKey(record.project, record.spec.name)
    if record.reverted_from or (old := snapshot.services.get(key)) is None:
        return bool(record.reverted_from)
    number = target_revision(old, snapshot.rollouts.get(key))
    if number == old.revision or (running := snapshot.service_revision(key, number)) is None:
        return False
    image = read_image(record.spec)
    is_expected = is_same_image(image, tags.find_next_image(record.spec))
    return is_same_image(image, read_image(running.spec)) and not is_expected


def set_tag_pins(
    snapshot: Snapshot,
    project: str,
    digests: Mapping[str, str],
    call: WriteContext,
    seen_tags: Mapping[str, tuple[SeenTag, ...]] | None = None,
) -> Draft:
    """Draft the write of a pull. An empty digest forgets what its tag means.

    Args:
        seen_tags: What the tags name on the nodes after the pull, if it has looked.

    Raises:
        InvalidRequest: A reference or a digest is malformed, or there are too many.
    """
    key = project_key(check_project_name(project))
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    check_revision(f"project {project}", call.if_revision, revision)
    if len(digests) > TAGS_PER_REQUEST_MAX:
        message = f"the request has {len(digests)} tags; the limit is {TAGS_PER_REQUEST_MAX}"
        raise InvalidRequest(message, context={"field": "digests"})
    tags = ImageTable(snapshot, project)
    for reference, digest in digests.items():
        if not is_reference(reference) or "@" in reference or (digest and not is_digest(digest)):
            message = f"{reference[:100]!r} needs to be an image tag with a sha256 digest"
            raise InvalidRequest(message, context={"field": "digests"})
        if digest:
            pin = ImagePin(digest, call.now_unix_s)
            tags.move(TagPin(full_name(reference), pin, chosen_unix_s=call.now_unix_s))
        else:
            tags.forget(full_name(reference))
    for tag, seen in (seen_tags or {}).items():
        tags.record_seen_tags(tag, seen)
    writes = _build_writes(snapshot, project, tags)
    return Draft(
        (Compare(key, CompareField.MOD_REVISION, revision), *writes.compares),
        writes.operations,
        dataclasses.replace(snapshot, tag_pins={**snapshot.tag_pins, project: tags.pins}),
        SetTagPinsResponse(outdated_services=tuple(tags.list_outdated_services())),
    )


def _build_writes(snapshot: Snapshot, project: str, tags: ImageTable) -> TagWrites:
    key, pins = tag_pins_key(project), tags.pins
    if set(pins) == set(snapshot.tag_pins.get(project, ())) or key in snapshot.damaged:
        return TagWrites(pins=snapshot.tag_pins.get(project, ()))
    while len(value := encode(_build_record(pins))) > RECORD_BYTES_MAX:
        pins = pins[len(pins) // 8 + 1 :]  # a tag that is forgotten is resolved again
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    operations: list[Operation] = [Put(key, value) if pins else Delete(key)]
    removed = snapshot.tag_pins.keys() - snapshot.projects.keys() - {project}
    if len(removed) >= REMOVED_PROJECTS_MAX:
        operations.append(
            Delete(min(map(tag_pins_key, removed), key=snapshot.mod_revisions.__getitem__))
        )
    return TagWrites((Compare(key, CompareField.MOD_REVISION, revision),), tuple(operations), pins)


def _build_record(pins: tuple[TagPin, ...]) -> TagPinsRecord:
    undigested = tuple(pin for pin in pins if not pin.pin.digest)
    return TagPinsRecord(tuple(pin for pin in pins if pin.pin.digest), undigested)
