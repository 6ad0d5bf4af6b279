"""Asks the cluster what a change would do, and carries it out."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING

from dray.cli.commands.down import remove_services
from dray.cli.storage.asking import ask_nodes
from dray.cli.storage.core import PlacedVolume, pruned, shown_name
from dray.cli.storage.pruning import needed_images, remove_unused
from dray.cli.ui.core.changes import (
    Change,
    Question,
    Remove,
    RemoveImages,
    RemoveVolumes,
    Restart,
    Revert,
    RunJob,
    Scale,
    SetAvailability,
    Start,
    images_question,
    node_question,
    remove_question,
    restart_question,
    revert_question,
    run_question,
    scale_question,
    start_question,
    volumes_question,
)
from dray.cli.ui.core.usage import service_key
from dray.cli.wait.drained import stays
from dray.client import Write
from dray.errors import FailedPrecondition
from dray.model import Availability
from dray.revisions import has_served
from dray.views import StorageRemoval

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dray.client import Client
    from dray.views import PlannedAction, Service

__all__ = ["carry_out", "planned"]

_DRY = Write(dry_run=True)


async def planned(change: Change, client: Client, services: Mapping[str, Service]) -> Question:
    """Return the question about a change, with what it would do.

    Args:
        change: The change.
        client: A client of the cluster.
        services: The services as they are, by their keys.

    Raises:
        DrayError: It would be refused, for example because the user's role does not allow it.
    """
    match change:
        case Scale():
            scaled = await client.scale_services(change.project, _replicas(change), _DRY)
            return scale_question(change, scaled.actions, services)
        case Restart():
            for project, names in _by_project(change):
                await client.restart_services(project, names, _DRY)
            return restart_question(change, services)
        case Revert(service, revision):
            reply = await client.revert_service(service.project, service.service, revision, _DRY)
            kept = (await client.list_revisions(service.project, service.service)).revisions
            is_proven = all(has_served(each, kept) for each in kept if each.revision == revision)
            return revert_question(change, reply.service, is_proven=is_proven)
        case SetAvailability(nodes, wanted):
            actions: list[PlannedAction] = []
            staying = []
            for node in nodes:
                actions += (await client.update_node(node, _DRY, availability=wanted)).actions
                if wanted is Availability.DRAIN:
                    staying.append(await stays(client, node))
            return node_question(change, actions, [text for text in staying if text])
        case Start():
            off = tuple(name for name in change.services if _is_off(change.project, name, services))
            if not off:
                raise FailedPrecondition("it is not stopped")
            numbers = [await _before(client, change.project, name) for name in off]
            known = replace(change, services=off, replicas=tuple(numbers))
            await client.scale_services(change.project, _started(known), _DRY)
            return start_question(known)
        case RunJob(service):
            await client.run_service(service.project, service.service, write=_DRY)
            return run_question(change)
        case Remove():
            await _remove(change, client, _DRY)
            return remove_question(change, services)
        case RemoveImages():
            return images_question(await _with_prunes(change, client))
        case RemoveVolumes():
            return volumes_question(await _unused(change, client))


async def carry_out(change: Change, client: Client) -> None:
    """Make a change.

    Raises:
        DrayError: It was refused; of several nodes or projects the earlier ones are changed.
    """
    match change:
        case Scale():
            await client.scale_services(change.project, _replicas(change))
        case Restart():
            for project, names in _by_project(change):
                await client.restart_services(project, names)
        case Revert(service, revision):
            await client.revert_service(service.project, service.service, revision)
        case SetAvailability(nodes, wanted):
            for node in nodes:
                await client.update_node(node, availability=wanted)
        case Start():
            await client.scale_services(change.project, _started(change))
        case RunJob(service):
            await client.run_service(service.project, service.service)
        case Remove():
            await _remove(change, client, Write())
        case RemoveImages():
            if problems := await remove_unused(client, change.prunes):
                raise FailedPrecondition("; ".join(problems))
        case RemoveVolumes():
            await _remove_volumes(change, client)


def _replicas(change: Scale) -> dict[str, int]:
    return dict.fromkeys(change.services, change.replicas)


def _is_off(project: str, name: str, services: Mapping[str, Service]) -> bool:
    service = services.get(service_key(project, name))
    return service is None or service.record.spec.mode.is_off


def _started(change: Start) -> dict[str, int]:
    return dict(zip(change.services, change.replicas, strict=True))


async def _before(client: Client, project: str, service: str) -> int:
    """Return how many replicas a service had when it last had any; one if it never did."""
    revisions = (await client.list_revisions(project, service)).revisions
    return next((each.spec.mode.replicas for each in revisions if each.spec.mode.replicas), 1)


async def _remove(change: Remove, client: Client, write: Write) -> None:
    if change.services:
        await remove_services(client, change.project, change.services, write)
    else:
        await client.remove_project(change.project, write)


async def _with_prunes(change: RemoveImages, client: Client) -> RemoveImages:
    """Return the change with what can go from each node.

    Raises:
        FailedPrecondition: Nothing can.
    """
    found, needed = await asyncio.gather(ask_nodes(client, with_sizes=True), needed_images(client))
    prunes = pruned(found.nodes, needed, is_all=True)
    if chosen := set(change.images):
        prunes = [
            replace(each, images=images, cache_bytes=0)
            for each in prunes
            if (images := tuple(it for it in each.images if it.image_id in chosen))
        ]
    if not prunes:
        kept = "containers, services or kept revisions need it"
        raise FailedPrecondition(kept if change.images else "there is nothing to remove")
    await _check_removal(client, prunes[0].node)
    return replace(change, prunes=tuple(prunes))


async def _unused(change: RemoveVolumes, client: Client) -> RemoveVolumes:
    """Return the change with the volumes as they are now.

    Raises:
        FailedPrecondition: One is gone, or something uses it.
    """
    await _check_removal(client, change.volumes[0].node)
    found = await ask_nodes(client, {each.node for each in change.volumes}, with_sizes=True)
    known = {
        (node, each.name): each for node, storage in found.nodes.items() for each in storage.volumes
    }
    volumes = []
    for node, name in [(each.node, each.volume.name) for each in change.volumes]:
        volume = known.get((node, name))
        if volume is None:
            raise FailedPrecondition(f"{node} has no volume {name} any more")
        if volume.users:
            users = ", ".join(volume.users)
            raise FailedPrecondition(f"{users} uses {shown_name(volume)} on {node}: stop it first")
        volumes.append(PlacedVolume(node, volume))
    return RemoveVolumes(tuple(volumes))


async def _check_removal(client: Client, node: str) -> None:
    """Remove nothing from a node.

    Raises:
        DrayError: The user's role does not allow more either.
    """
    async for _ in client.remove_storage(node, StorageRemoval()):
        pass


async def _remove_volumes(change: RemoveVolumes, client: Client) -> None:
    problems = []
    for each in change.volumes:
        removal = StorageRemoval(volumes=(each.volume.name,))
        done = [it async for it in client.remove_storage(each.node, removal) if it.problem]
        problems += [f"{shown_name(each.volume)} stays on {each.node}: {it.problem}" for it in done]
    if problems:
        raise FailedPrecondition("; ".join(problems))


def _by_project(change: Restart) -> list[tuple[str, list[str]]]:
    found = sorted(change.services)
    return [
        (project, [each.service for each in services])
        for project, services in groupby(found, key=lambda each: each.project)
    ]
