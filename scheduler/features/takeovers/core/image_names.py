"""Selects the names of dray that a returned project leaves on its node's images. Pure.

Docker's classic store keeps only the last name of a used image in a prune, and dray's name sorts
after the tag that it was made from.
"""

from __future__ import annotations

from collections.abc import Iterable

from dray.images import full_name, imported_reference, is_imported, strip_content_tag
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import StoredImage


def list_leftover_names(
    snapshot: Snapshot, project: str, images: Iterable[StoredImage]
) -> tuple[str, ...]:
    """Return the names that no other project has. Each image keeps its tag, so none is deleted."""
    records = (*snapshot.services.values(), *snapshot.revisions.values())
    names = [name for one in records if one.project != project for name in one.local_image_names]
    for other, pins in snapshot.tag_pins.items():
        if other != project:
            names += [pin.reference or imported_reference(pin.tag, pin.content) for pin in pins]
    needed = set(map(full_name, names))
    return tuple(
        name
        for image in images
        for name in image.tags
        if is_imported(name) and full_name(name) not in needed
        if strip_content_tag(name) in image.tags
    )
