"""Gives a node all that a task needs to start, before another task stops for it.

Updates, drains, rebalancing, moves of volumes and `failover ready` all rely on `prepare_start`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dray.cluster.port_reports import PortQuery
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError, ErrorCode, NotFound, PermissionDenied, ResourceExhausted
from dray.images import DISK_FULL_KEY, abbreviate_digests
from dray.model import NetworkMode, PublishedPort, PublishMode, PullPolicy, ServiceRecord
from dray.names import NodeId
from dray.scheduler.nodes.core.directories import Version
from dray.scheduler.nodes.directories import copy_version, prepare_mirror
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.planning.reconcile.node_checks import ImageCheck, list_start_needs
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageLookup

QUERY_TIMEOUT_S: Final = 10.0
_FULL_DISK_KEYS: Final = frozenset({"image", DISK_FULL_KEY})  # other limits have the same code


async def prepare_start(
    environment: SchedulerEnvironment,
    puller: ImagePuller,
    record: ServiceRecord,
    node_id: NodeId,
    *,
    is_deployed: bool = False,
    spare_source: NodeId | None = None,
) -> ImageCheck:
    """Bring a node a revision's `StartNeeds`, and return whether it has them.

    Args:
        is_deployed: The revision runs elsewhere, so its ingress ports are open, and its image is
            preferred to a registry's of the same tag.
        spare_source: The node on which the revision stays, so that a copy can wait for its pauses.
    """
    relays, snapshot = environment.relays, environment.mirror.snapshot
    conflict = await find_port_conflict(
        relays, snapshot, record, node_id, with_ingress=not is_deployed
    )
    if conflict:
        return ImageCheck(f"cannot publish: {conflict}", is_final=True, is_local=True)

    async def fetch() -> None:
        if spare_source:
            await environment.transfers.images.wait_for_pauses(
                environment.clock, (spare_source, node_id)
            )
        await (puller.fetch_spare if is_deployed else puller.fetch)(node_id, record)

    check = await _prepare_image(puller, record, node_id, fetch)
    if check.failure:
        return check
    needs = list_start_needs(record)
    try:
        for digest in needs.trees:
            await copy_version(environment, Version(record.project, digest), node_id)
        for directory in needs.mirrors:
            await prepare_mirror(environment, directory, node_id)
    except DrayError as error:
        return ImageCheck(f"lacks a local directory of {record.spec.name}: {error.message}")
    return check


async def _prepare_image(
    puller: ImagePuller,
    record: ServiceRecord,
    node_id: NodeId,
    fetch: Callable[[], Awaitable[None]],
) -> ImageCheck:
    """Look for the image on its node, in the registry, and on other nodes."""
    name = record.spec.pinned_image.reference.partition("@")[0]
    try:
        info = await puller.find_image(node_id, list_start_lookups(record))
        if not info.image_id:
            await fetch()
            info = await puller.find_image(node_id, list_start_lookups(record, is_fresh=True))
    except DrayError as error:
        # Errors of the relay, such as a lost node, do not name the image.
        is_refused = isinstance(error, NotFound | PermissionDenied) and "image" in error.context
        is_full = isinstance(error, ResourceExhausted) and not _FULL_DISK_KEYS.isdisjoint(
            error.context
        )
        failure = f"cannot pull {name}: {abbreviate_digests(error.message)}"
        return ImageCheck(failure, is_final=is_refused or is_full, is_local=is_full)
    if info.problem:
        failure = f"cannot run {record.spec.name}: {abbreviate_digests(info.problem)}"
        return ImageCheck(failure, is_final=True, is_local=True)
    return ImageCheck()


def list_start_lookups(record: ServiceRecord, *, is_fresh: bool = False) -> list[ImageLookup]:
    """Return the lookups that show whether a node has a revision's image, and can run it.

    An old copy of a tag that tasks pull again shows nothing about their platform.
    """
    image = record.spec.pinned_image
    is_used = image.pull_policy in (PullPolicy.MISSING, PullPolicy.NEVER) or "@" in image.reference
    return [
        ImageLookup(name, platform=image.platform, with_platform_check=is_used or is_fresh)
        for name in record.local_image_names
    ]


async def find_port_conflict(
    relays: RelayBroker,
    snapshot: Snapshot,
    record: ServiceRecord,
    node_id: NodeId,
    *,
    with_ingress: bool = True,
) -> str:
    """Return why a task of a revision could not publish its ports on a node; empty: it could.

    A port in ingress mode counts only if it is busy on every node. A node that cannot be asked
    shows no conflict: `dray up` still fails if the nodes do not confirm the port later.
    """
    ports = _list_new_ports(snapshot, record)
    on_host = tuple(port for port in ports if port.mode is PublishMode.HOST)
    if on_host and (conflict := await _ask(relays, node_id, on_host)):
        return conflict
    ingress = tuple(port for port in ports if port.mode is PublishMode.INGRESS)
    conflict = await _ask(relays, node_id, ingress) if ingress and with_ingress else ""
    if not conflict:
        return ""
    others = (_ask(relays, other, ingress) for other in snapshot.nodes if other != node_id)
    return f"{conflict} on every node" if all(await asyncio.gather(*others)) else ""


def _list_new_ports(snapshot: Snapshot, record: ServiceRecord) -> list[PublishedPort]:
    """Return the fixed IPv4 ports that the project's present tasks certainly do not hold."""
    ports = [
        port
        for port in record.spec.ports
        if port.published and not (port.published_end or port.takes_over or ":" in port.listens_on)
    ]
    revisions = {
        (task.slot.service_key, task.service_revision)
        for assignment in (snapshot.assignments.values() if ports else ())
        for task in assignment.tasks
        if task.slot.project == record.project
    }
    present = [other.spec for key in revisions if (other := snapshot.service_revision(*key))]
    if any(spec.task.network_mode is NetworkMode.HOST for spec in present):
        return []  # such a container looks like another program
    held = {port for spec in present for port in spec.ports if port.mode is PublishMode.INGRESS}
    return [port for port in ports if port not in held]


async def _ask(relays: RelayBroker, node_id: NodeId, ports: tuple[PublishedPort, ...]) -> str:
    try:
        async with (
            asyncio.timeout(QUERY_TIMEOUT_S),
            relays.open(node_id, OpenRelay(check_ports=PortQuery(ports))) as relay,
        ):
            async for _ in relay.output():
                pass
    except DrayError as error:
        return error.message if error.code is ErrorCode.ALREADY_EXISTS else ""
    except TimeoutError:
        pass
    return ""
