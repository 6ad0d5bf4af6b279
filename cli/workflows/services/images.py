"""Removes the images of services from the nodes and from this computer, for `down --rmi`."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.services.selection import fetch_services
from dray.cli.workflows.storage.cleanup import fetch_needed_images
from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.deploy.images.docker_client import has_docker_command, untag_image
from dray.errors import FailedPrecondition
from dray.images import full_name, is_sent, repository_of, strip_content_tag
from dray.views import StorageRemoval

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.compose import Loaded


@dataclass(frozen=True, slots=True)
class ServiceImages:
    """The images to remove.

    Attributes:
        names: Normalized references, on the nodes.
        built: The tags that a build has set on this computer.
    """

    names: frozenset[str]
    built: tuple[str, ...]

    def includes(self, name: str) -> bool:
        """Return whether a node's name is one of them, or that of an earlier build."""
        is_build = is_sent(name) and repository_of(name) in map(repository_of, self.built)
        return is_build or full_name(name) in self.names


async def find_images(
    client: Client, project: str, services: Collection[str], local: Loaded | None, scope: str
) -> ServiceImages:
    """Return the images of some services, or of all, before they are removed.

    Args:
        scope: "all", or "local" for those that are built and have no `image` in the file.
    """
    config: Any = local.config["services"] if local else {}
    built = {
        build.service: build.image
        for build in (local.builds if local else ())
        if scope == "all" or not config[build.service].get("image")
    }
    names: dict[str, set[str]] = {}
    for spec in local.project.services if local and scope == "all" else ():
        names[spec.name] = {spec.task.container.image.reference}
    for name, service in (await fetch_services(client, project)).items():
        reference = service.record.spec.task.container.image.reference
        is_unnamed = is_sent(reference) and repository_of(reference) == f"{project}-{name}"
        if scope == "all" or name in built or is_unnamed:
            names.setdefault(name, set()).update((reference, *service.record.local_image_names))
        if is_unnamed and local is None:
            built[name] = repository_of(reference)
    chosen = set(services) or {*names, *built}
    return ServiceImages(
        frozenset(full_name(image) for name in chosen for image in names.get(name, ())),
        tuple(image for name, image in built.items() if name in chosen),
    )


def remove_images(context: Context, project: str, images: ServiceImages) -> ExitCode:
    """Remove images. As in Compose, one that is still in use stays without failing the command."""
    for reference in images.built if has_docker_command() else ():  # or `up` would not build
        try:
            untag_image(reference)
        except FailedPrecondition as error:
            context.warn(f"warning: {error.message}")

    async def remove(client: Client) -> ExitCode:
        await _forget_tags(client, project, images)
        return await _remove_from_nodes(client, context, images)

    return context.call(remove)


async def _forget_tags(client: Client, project: str, images: ServiceImages) -> None:
    """Have the next `up` pull what the tags name then, as it does once Compose has lost them."""
    pins = (await client.list_tag_pins(project)).pins
    tags = {pin.tag for pin in pins if images.includes(pin.tag)}
    tags.update(map(full_name, images.built), filter(is_sent, images.names))
    if tags := {full_name(strip_content_tag(tag)) for tag in tags if "@" not in tag}:
        await client.set_tag_pins(project, dict.fromkeys(tags, ""))


async def _remove_from_nodes(client: Client, context: Context, images: ServiceImages) -> ExitCode:
    needed = set(map(full_name, await fetch_needed_images(client)))
    inventory = await fetch_inventory(client)
    for node, storage in inventory.storage_by_node.items():
        names = tuple(
            name
            for image in storage.images
            if not image.containers
            and needed.isdisjoint(map(full_name, image.tags + image.digests))
            for name in filter(images.includes, image.tags + image.digests)
        )
        if not names:
            continue
        async for result in client.remove_storage(node, StorageRemoval(names)):
            what = (
                f"stays on {node}: {result.problem}" if result.problem else f"removed from {node}"
            )
            context.warn(f"image {result.name} {what}")
    for message in inventory.skipped_node_messages:
        context.warn(f"warning: {message}")
    return ExitCode.CONVERGED
