"""Dry-runs a change of the TUI or the dashboard for its confirmation prompt, and applies it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from dray.cli.core.storage_pruning import NodeVolume, plan_prune, volume_display_name
from dray.cli.dashboard.core.changes import (
    ClusterChange,
    Confirmation,
    PromoteService,
    RemoveImages,
    RemoveServices,
    RemoveVolumes,
    RestartServices,
    RevertService,
    RunJob,
    RunSync,
    ScaleServices,
    SetAvailability,
    SetSilence,
    StartServices,
    StopService,
    availability_confirmation,
    promote_confirmation,
    remove_images_confirmation,
    remove_services_confirmation,
    remove_volumes_confirmation,
    restart_confirmation,
    revert_confirmation,
    run_job_confirmation,
    run_sync_confirmation,
    scale_confirmation,
    silence_confirmation,
    start_confirmation,
    stop_confirmation,
)
from dray.cli.dashboard.core.usage import service_key
from dray.cli.workflows.diagnostics.changed_files import list_drain_warnings
from dray.cli.workflows.storage.cleanup import execute_prune_plans, fetch_needed_images
from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.cli.workflows.wait.drained import describe_staying_tasks, list_shutdown_warnings
from dray.client import Client, Write
from dray.cluster.revisions import may_have_served_traffic
from dray.errors import FailedPrecondition
from dray.model import Availability, ServiceKey
from dray.response_warnings import report_warnings
from dray.views import PlannedAction, Service, ServiceAction, StorageRemoval

_DRY_RUN = Write(dry_run=True)


async def preview_change(
    change: ClusterChange, client: Client, services: Mapping[str, Service]
) -> Confirmation:
    """Dry-run a change, and return the confirmation prompt that describes its effect.

    Its warnings go to the caller's `receive_warnings`.

    Args:
        services: The services as they are, by their keys.

    Raises:
        DrayError: It would be refused, for example because the user's role does not allow it.
    """
    match change:
        case ScaleServices():
            scaled = await client.scale_services(
                change.project, _replicas_by_service(change), _DRY_RUN
            )
            return scale_confirmation(change, scaled.actions, services)
        case RestartServices():
            await _restart(change, client, _DRY_RUN)
            return restart_confirmation(change, services)
        case RevertService():
            return await _preview_revert(change, client)
        case PromoteService(service, revision):
            write = replace(_DRY_RUN, if_revision=revision)
            await client.promote_service(service.project, service.service, write)
            return promote_confirmation(change)
        case SetAvailability():
            return await _preview_availability(change, client)
        case StopService(service):
            return stop_confirmation(change, await _stop(service, client, _DRY_RUN), services)
        case StartServices():
            return await _preview_start(change, client, services)
        case SetSilence():
            await _set_silence(change, client, _DRY_RUN)
            return silence_confirmation(change)
        case RunJob(service):
            await client.run_service(service.project, service.service, write=_DRY_RUN)
            return run_job_confirmation(change)
        case RunSync(project):
            await client.run_sync(project, _DRY_RUN)
            return run_sync_confirmation(change)
        case RemoveServices():
            await _remove_project_or_services(change, client, _DRY_RUN)
            return remove_services_confirmation(change, services)
        case RemoveImages():
            return remove_images_confirmation(await _resolve_unused_images(change, client))
        case RemoveVolumes():
            return remove_volumes_confirmation(await _check_volumes_unused(change, client))


async def _preview_revert(change: RevertService, client: Client) -> Confirmation:
    project, service = change.service.project, change.service.service
    reply = await client.revert_service(project, service, change.revision, _DRY_RUN)
    kept = (await client.list_revisions(project, service)).revisions
    is_proven = all(
        may_have_served_traffic(record, kept)
        for record in kept
        if record.revision == change.revision
    )
    return revert_confirmation(change, reply.service, is_proven=is_proven)


async def _preview_availability(change: SetAvailability, client: Client) -> Confirmation:
    actions: list[PlannedAction] = []
    staying: list[str] = []
    for node in change.nodes:
        reply = await client.update_node(node, _DRY_RUN, availability=change.availability)
        actions += reply.actions
        if change.availability is Availability.DRAIN:
            staying.append(await describe_staying_tasks(client, node))
            report_warnings(await list_drain_warnings(client, node))
    if change.availability is Availability.DRAIN:
        report_warnings(await list_shutdown_warnings(client, change.nodes))
    return availability_confirmation(change, actions, [text for text in staying if text])


async def _preview_start(
    change: StartServices, client: Client, services: Mapping[str, Service]
) -> Confirmation:
    """Include the stopped services that these depend on, as `dray start` does."""
    project = change.project
    stopped = [name for name in change.services if _is_stopped(project, name, services)]
    if not stopped:
        raise FailedPrecondition("it is not stopped")
    reply = await client.control_services(project, ServiceAction.START, stopped, _DRY_RUN)
    replicas = {
        item.service: int(difference.after)
        for item in sorted(reply.services, key=lambda item: item.service not in stopped)
        for difference in item.changes
        if difference.path == "deploy.replicas"
    }
    return start_confirmation(StartServices(project, tuple(replicas), tuple(replicas.values())))


async def apply_change(change: ClusterChange, client: Client) -> None:
    """Apply a change.

    Raises:
        DrayError: It was refused; of several nodes or projects the earlier ones are changed.
    """
    match change:
        case ScaleServices():
            await client.scale_services(change.project, _replicas_by_service(change))
        case RestartServices():
            await _restart(change, client, Write())
        case RevertService(service, revision):
            await client.revert_service(service.project, service.service, revision)
        case PromoteService(service, revision):
            write = Write(if_revision=revision)
            await client.promote_service(service.project, service.service, write)
        case SetAvailability(nodes, wanted):
            for node in nodes:
                await client.update_node(node, availability=wanted)
        case StopService(service):
            await _stop(service, client, Write())
        case StartServices(project, stopped):
            await client.control_services(project, ServiceAction.START, stopped)
        case SetSilence():
            await _set_silence(change, client, Write())
        case RunJob(service):
            await client.run_service(service.project, service.service)
        case RunSync(project):
            await client.run_sync(project)
        case RemoveServices():
            await _remove_project_or_services(change, client, Write())
        case RemoveImages():
            await _remove_images(change, client)
        case RemoveVolumes():
            await _remove_volumes(change, client)


async def _remove_images(change: RemoveImages, client: Client) -> None:
    if problems := await execute_prune_plans(client, change.prune_plans):
        raise FailedPrecondition("; ".join(problems))


def _replicas_by_service(change: ScaleServices) -> dict[str, int]:
    return dict.fromkeys(change.services, change.replicas)


def _is_stopped(project: str, name: str, services: Mapping[str, Service]) -> bool:
    service = services.get(service_key(project, name))
    return service is None or service.record.spec.is_stopped


async def _restart(change: RestartServices, client: Client, write: Write) -> None:
    for project, names in _group_services_by_project(change):
        await client.control_services(project, ServiceAction.RESTART, names, write)


async def _stop(key: ServiceKey, client: Client, write: Write) -> Sequence[PlannedAction]:
    """Stop a service as `dray stop` does; of a job, suspend the schedule and leave its runs."""
    service = (await client.get_service(key.project, key.service)).service
    if service is not None and service.record.spec.dray.schedule:
        return (
            await client.scale_services(key.project, {key.service: 0}, write, is_stop=True)
        ).actions
    return (
        await client.control_services(key.project, ServiceAction.STOP, [key.service], write)
    ).actions


async def _set_silence(change: SetSilence, client: Client, write: Write) -> None:
    scope = change.scope
    await client.set_silence(
        change.duration_s, write, project=scope.project, service=scope.service, node=scope.node
    )


async def _remove_project_or_services(change: RemoveServices, client: Client, write: Write) -> None:
    if change.services:
        await client.control_services(change.project, ServiceAction.REMOVE, change.services, write)
    else:
        await client.remove_project(change.project, write)


async def _resolve_unused_images(change: RemoveImages, client: Client) -> RemoveImages:
    """Return the change with the images that can be removed from each node.

    Raises:
        FailedPrecondition: There are none.
    """
    inventory, needed = await asyncio.gather(
        fetch_inventory(client, with_sizes=True), fetch_needed_images(client)
    )
    prunes = plan_prune(inventory.storage_by_node, needed, is_all=True)
    if chosen := set(change.image_ids):
        prunes = [
            replace(prune, images=images, cache_bytes=0)
            for prune in prunes
            if (images := tuple(image for image in prune.images if image.image_id in chosen))
        ]
    if not prunes:
        kept = "containers, services or kept revisions need it"
        raise FailedPrecondition(kept if change.image_ids else "there is nothing to remove")
    await _check_removal_permitted(client, prunes[0].node)
    return replace(change, prune_plans=tuple(prunes))


async def _check_volumes_unused(change: RemoveVolumes, client: Client) -> RemoveVolumes:
    """Return the change with the volumes as they are now.

    Raises:
        FailedPrecondition: One is gone, or something uses it.
    """
    await _check_removal_permitted(client, change.volumes[0].node)
    inventory = await fetch_inventory(
        client, {volume.node for volume in change.volumes}, with_sizes=True
    )
    known = {
        (node, volume.name): volume
        for node, storage in inventory.storage_by_node.items()
        for volume in storage.volumes
    }
    volumes = []
    for node, name in [(volume.node, volume.volume.name) for volume in change.volumes]:
        volume = known.get((node, name))
        if volume is None:
            raise FailedPrecondition(f"{node} has no volume {name} any more")
        if volume.users:
            users = ", ".join(volume.users)
            raise FailedPrecondition(
                f"{users} uses {volume_display_name(volume)} on {node}: stop it first"
            )
        volumes.append(NodeVolume(node, volume))
    return RemoveVolumes(tuple(volumes))


async def _check_removal_permitted(client: Client, node: str) -> None:
    """Check the user's permission by sending an empty removal to a node.

    Raises:
        DrayError: The user's role does not allow removals.
    """
    async for _ in client.remove_storage(node, StorageRemoval()):
        pass


async def _remove_volumes(change: RemoveVolumes, client: Client) -> None:
    problems = []
    for volume in change.volumes:
        removal = StorageRemoval(volumes=(volume.volume.name,))
        done = [
            result async for result in client.remove_storage(volume.node, removal) if result.problem
        ]
        problems += [
            f"{volume_display_name(volume.volume)} stays on {volume.node}: {result.problem}"
            for result in done
        ]
    if problems:
        raise FailedPrecondition("; ".join(problems))


def _group_services_by_project(change: RestartServices) -> list[tuple[str, list[str]]]:
    keys = sorted(change.services)
    return [
        (project, [service.service for service in services])
        for project, services in groupby(keys, key=lambda key: key.project)
    ]
