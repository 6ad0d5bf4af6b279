"""Notices a `docker pull` on the node where a deployment runs.

That node's tag counts as it does under Compose, if its registry confirms the image, so that the
other nodes can get it too. Otherwise the deployment only warns.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

from dray.clock import SystemClock
from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.tag_pins import ProjectTags, follows_tag, get_tag
from dray.deploy.images.image_pins import ImageLookupCollector, with_pins
from dray.model import ImagePin
from dray.views import ImageLookup

if TYPE_CHECKING:
    from dray.deploy.images.image_pins import ImageCalls
    from dray.model import ProjectSpec


async def follow_docker_pulls(
    client: ImageCalls,
    find_own_node: Callable[[], Awaitable[str]],
    project: ProjectSpec,
    tags: ProjectTags,
    credentials: Mapping[str, bytes],
    *,
    is_new: Callable[[Notice], bool],
) -> tuple[ProjectSpec, list[Notice]]:
    """Return a pinned project with the images that were pulled on this host, if it takes them."""
    pinned = [spec for spec in project.services if follows_tag(spec) and spec.image_pin]
    if not pinned or not (node := await find_own_node()):
        return project, []
    collector = ImageLookupCollector(client, project.name, credentials)
    images = await collector.inspect_local_images(node, {ImageLookup(get_tag(s)) for s in pinned})
    others: dict[str, Notice] = {}  # by tag
    for lookup, image in images.items():
        tag = lookup.reference
        known = {*tags.list_known_digests(tag)}
        known.update(s.image_pin.digest for s in pinned if s.image_pin and get_tag(s) == tag)
        if image.image_id and known.isdisjoint(image.digests):
            text = (
                f"{tag} on {node} is another image than the project's, and is not used; "
                "`dray pull` gets the registry's newest one for the next deployment"
            )
            others[tag] = Notice(NoticeKind.NODE_IMAGE, f"{tag} {image.image_id}", text)
    # An image may be old if it was reported before, or if an earlier release has pinned its tag.
    candidates = [
        tag for tag, notice in others.items() if is_new(notice) and tags.list_known_digests(tag)
    ]
    pins: dict[str, ImagePin] = {}
    for tag, newest in (await collector.inspect_registry_images([node], candidates)).items():
        if newest.digests and newest.digests[0] in images[ImageLookup(tag)].digests:
            pin = ImagePin(newest.digests[0], SystemClock().unix_s())
            pins |= {spec.name: pin for spec in pinned if get_tag(spec) == tag}
            del others[tag]
    return with_pins(project, pins), list(others.values())
