"""Stores which image a replaced revision has run, if its tag names another image now.

An image that was built on a node has no pin, so after a `docker build` all revisions with its tag
would mean the new one. A rollback would then start the release that it is meant to undo.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from dray.cluster.running_images import RunningImage
from dray.images import imported_reference, is_sent
from dray.model import PullPolicy, RevisionOutcome, ServiceKey, ServiceRecord, ServiceSpec
from dray.scheduler.commands.core.transaction import ServiceEdit
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind, SpecChange


def name_running_images(
    snapshot: Snapshot,
    project: str,
    edits: Mapping[str, ServiceEdit],
    images: Iterable[RunningImage],
) -> dict[str, ServiceEdit]:
    """Return the edits; one that replaces tasks also gives their revisions the image's own name."""
    named = dict(edits)
    for image in sorted(images):  # the oldest revision first, since a later one covers it too
        edit, newest = (
            named.get(image.service),
            snapshot.services.get(ServiceKey(project, image.service)),
        )
        if edit is not None and newest is not None and edit.kind is ChangeKind.REPLACED:
            named[image.service] = _name_image(edit, revisions_of(snapshot, newest), image)
    return named


def _name_image(edit: ServiceEdit, kept: list[ServiceRecord], image: RunningImage) -> ServiceEdit:
    running = next((record for record in kept if record.revision == image.revision), None)
    if edit.spec is None or running is None or not _has_only_tag(running):
        return edit
    specs = {
        record.revision: _with_image_id(record.spec, image.image_id)
        for record in kept
        if _has_run_same_image(record, running)
    }
    edit = replace(edit, amended_specs=tuple((specs | dict(edit.amended_specs)).items()))
    tag, newest = _get_reference(running.spec), specs.get(kept[0].revision)
    if newest is None or any(change.path == "image" for change in edit.changes):
        return edit
    change = SpecChange("image", _get_reference(newest), tag)
    return replace(edit, changes=(change, *edit.changes), is_restart=False)


def _has_only_tag(record: ServiceRecord) -> bool:
    reference = _get_reference(record.spec)
    is_exact = record.spec.image_pin is not None or "@" in reference or is_sent(reference)
    return not (is_exact or record.has_project_image)


def _has_run_same_image(record: ServiceRecord, running: ServiceRecord) -> bool:
    """Return whether a revision shares tasks with the running one, or came before with its tag.

    An earlier build would have been named when it was replaced, unless it had failed.
    """
    if not _has_only_tag(record) or _get_reference(record.spec) != _get_reference(running.spec):
        return False
    is_earlier = record.revision < running.revision and record.outcome is not RevisionOutcome.FAILED
    return is_earlier or record.spec.keeps_tasks_of(running.spec)


def _with_image_id(spec: ServiceSpec, image_id: str) -> ServiceSpec:
    """Return a service with the name that an import gives such an image, which nodes can copy."""
    container = spec.task.container
    reference = imported_reference(container.image.reference, image_id)
    image = replace(container.image, reference=reference, pull_policy=PullPolicy.MISSING)
    return replace(spec, task=replace(spec.task, container=replace(container, image=image)))


def _get_reference(spec: ServiceSpec) -> str:
    return spec.task.container.image.reference
