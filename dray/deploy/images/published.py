"""Leaves out the builds of images that their registries already have, as Compose does.

Many projects have `build` beside the name of their published image. Building it would end in a
push to a repository that the user cannot write to, or should not.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping
from typing import Any, Final

from dray.access.registry_logins import read_registry_credentials
from dray.cluster.tag_pins import ProjectTags
from dray.compose import Loaded
from dray.deploy.images.build_graph import order_builds_by_dependency
from dray.deploy.images.docker_client import has_docker_command, inspect_local_images
from dray.deploy.images.image_pins import ImageCalls, fetch_registry_digests, fetch_tag_pins
from dray.deploy.options import DeployOutput
from dray.errors import FailedPrecondition
from dray.images import full_name, names_registry, registry_of
from dray.model import ProjectSpec
from dray.views.text import join_truncated

_SERVICES_SHOWN_MAX: Final = 5


async def skip_published_builds(
    client: ImageCalls,
    output: DeployOutput,
    loaded: Loaded,
    deployed: ProjectSpec | None,
    environment: Mapping[str, str],
) -> Loaded:
    """Return the project without the builds whose images the nodes can pull.

    A build stays if this host has another image of its name, or if the deployed image was built:
    a pipeline that starts without images must go on deploying its new code.
    """
    services: Any = loaded.config["services"]
    references = {build.image for build in loaded.builds if names_registry(build.image)}
    for build in loaded.builds:
        if services[build.service].get("pull_policy") in ("build", "never"):
            references.discard(build.image)
    stored = {service.name: service for service in deployed.services} if deployed else {}
    for build in loaded.builds:
        old = (
            stored[build.service].task.container.image.reference if build.service in stored else ""
        )
        if "@" in old and full_name(old.partition("@")[0]) == full_name(build.image):
            references.discard(build.image)
    if not references:
        return loaded
    tags = ProjectTags(await fetch_tag_pins(client, loaded.project.name), stored)
    pinned = {
        reference: (pin.digest, *tags.list_known_digests(full_name(reference)))
        for reference in references
        if (pin := tags.find_tag_pin(full_name(reference)))
    }
    credentials = await asyncio.to_thread(  # its warnings are printed when the images are pinned
        read_registry_credentials, set(map(registry_of, references)), environment, lambda _: None
    )
    # The pins count too, so that an outage of the registry starts no build.
    newest = await fetch_registry_digests(client, loaded.project.name, references, credentials)
    digests = {name: (*pinned.get(name, ()), *newest.get(name, ())) for name in pinned | newest}
    local = await asyncio.to_thread(_read_local_digests, references & digests.keys())
    published = {
        reference
        for reference in references & digests.keys()
        if reference not in local or local[reference] in digests[reference]
    }
    unpublished = {build.service for build in loaded.builds if build.image not in published}
    # Docker pulls a published base by its name, but a `service:` context needs its build.
    unlinked = [dataclasses.replace(build, bases=()) for build in loaded.builds]
    needed = {build.service for build in order_builds_by_dependency(unlinked, unpublished)}
    builds = tuple(build for build in loaded.builds if build.service in needed)
    if new := [b.service for b in loaded.builds if b not in builds and b.image not in pinned]:
        output.warn(
            f"note: the registry has the image of {join_truncated(new, _SERVICES_SHOWN_MAX)}; "
            "to build and push your own, pass --build"
        )
    return dataclasses.replace(loaded, builds=builds)


def _read_local_digests(references: set[str]) -> dict[str, str]:
    """Return the registry digests of the images that this host has; empty for an unpushed one."""
    try:
        images = inspect_local_images(references) if has_docker_command() else {}
    except FailedPrecondition:  # without an engine there are none
        return {}
    return {reference: image.registry_digest for reference, image in images.items()}
