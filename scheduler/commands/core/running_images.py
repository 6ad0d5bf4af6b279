"""Stores which image a replaced revision has run, if its tag names another image now.

An image that was built on a node has no pin, so after a `docker build` all revisions with its tag
would mean the new one. A rollback would then start the release that it is meant to undo.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from dray.cluster.running_images import RunningImage
from dray.cluster.tag_pins import get_tag
from dray.images import imported_reference, is_imported, is_sent
from dray.model import (
    PullPolicy,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.commands.core.transaction import ServiceEdit
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SpecChange


def name_running_images(
    snapshot: Snapshot,
    project: str,
    edits: Mapping[str, ServiceEdit],
    images: Iterable[RunningImage],
) -> dict[str, ServiceEdit]:
    """Return the edits; one that replaces tasks also gives their revisions the image's own name."""
    named = dict(edits)
    for image in sorted(images):  # the oldest revision first, since a later one covers it too
        edit = named.get(image.service)
        newest = snapshot.services.get(ServiceKey(project, image.service))
        if edit is None or edit.spec is None or newest is None or newest.has_project_image:
            continue
        if not edit.spec.keeps_tasks_of(newest.spec):
            specs = _name_old_image(revisions_of(snapshot, newest), image)
            specs |= dict(edit.amended_specs)
            spec = _name_next_image(edit.spec, image.next_image_id)
            edit = replace(edit, spec=spec, amended_specs=tuple(specs.items()))
            named[image.service] = _with_image_change(
                edit, specs.get(newest.revision, newest.spec), spec
            )
    return named


def _name_old_image(
    kept: list[ServiceRecord], image: RunningImage
) -> dict[ServiceRevision, ServiceSpec]:
    """Return the new specs of the revisions that have run an image, and had only its tag."""
    number = image.revision or kept[0].revision
    running = next((record for record in kept if record.revision == number), None)
    if running is None or not image.image_id or not _has_only_tag(running.spec):
        return {}
    return {
        record.revision: _with_image_id(record.spec, image.image_id)
        for record in kept
        if _has_run_same_image(record, running)
    }


def _name_next_image(spec: ServiceSpec, image_id: str) -> ServiceSpec:
    """Return a new revision with its image's name, unless the next `up` would undo that."""
    is_kept = spec.task.container.image.pull_policy in (PullPolicy.MISSING, PullPolicy.NEVER)
    return _with_image_id(spec, image_id) if image_id and is_kept and _has_only_tag(spec) else spec


def _with_image_change(edit: ServiceEdit, old: ServiceSpec, new: ServiceSpec) -> ServiceEdit:
    """Return an edit that reports the images by their names. Another image is a release."""
    before, after = _get_reference(old), _get_reference(new)
    if not (is_imported(before) or is_imported(after)):
        return edit
    others = tuple(c for c in edit.changes if c.path not in ("image", "pull_policy"))
    if before == after:
        return replace(edit, changes=others)
    return replace(edit, changes=(SpecChange("image", before, after), *others), is_restart=False)


def _has_only_tag(spec: ServiceSpec) -> bool:
    reference = _get_reference(spec)
    return spec.image_pin is None and "@" not in reference and not is_sent(reference)


def _has_run_same_image(record: ServiceRecord, running: ServiceRecord) -> bool:
    """Return whether a revision shares tasks with the running one, or came before with its tag.

    An earlier build would have been named when it was replaced, unless it had failed.
    """
    if not _has_only_tag(record.spec) or get_tag(record.spec) != get_tag(running.spec):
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
