"""Asks etcd, the nodes and DNS for the facts of a prediction; a late response is *unknown*."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.ingress import PROXY
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError
from dray.images import IMAGES_PER_QUERY_MAX
from dray.model import GLOBAL_KINDS, PullPolicy, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.application.feature import Application
from dray.scheduler.features.images.redundancy import create_redundancy
from dray.scheduler.features.risks.core.facts import (
    Facts,
    ImageCopies,
    is_never_pulled,
    list_host_names,
    locate_managers,
    may_lack_registry,
)
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.volumes.handlers.moves import ReplicationHandlers
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import ImageInfo, ImageLookup, ImageQuery

IMAGES_TIMEOUT_S: Final = 2.0  # for all nodes together
HOST_NAMES_MAX: Final = 512
_CONCURRENT_QUERIES_MAX: Final = 8


async def gather_facts(
    app: Application, base: Baseline, is_wanted: Callable[[str], bool], *, is_preview: bool
) -> Facts:
    """Return the facts about the wanted projects. A previewed image has not been sent yet."""
    environment, snapshot = app.environment, base.snapshot
    keys = [] if is_preview else [key for key in snapshot.services if is_wanted(key.project)]
    store, images, addresses, replicated = await asyncio.gather(
        environment.store_status(),
        _ImageSurvey(environment.relays, base, keys).run(),
        _resolve_host_names(snapshot, is_wanted),
        app.get(ReplicationHandlers).list_replicated(cluster_pb2.ListReplicatedVolumesRequest()),
    )
    volumes = {VolumeKey(v.project, v.name): v for v in replicated.reply.volumes}
    ids, is_managed = snapshot.node_names, environment.has_managed_etcd
    return Facts(
        locate_managers(snapshot, base.context.observed, store.members, is_managed=is_managed),
        images,
        addresses,
        {
            key: {ids[r.node]: r.age_s for r in v.replicas if r.age_s is not None and r.node in ids}
            for key, v in volumes.items()
        },
        {key: volume.failover_obstacle for key, volume in volumes.items()},
        is_preview,
        {} if is_preview else app.get(create_redundancy).list_missing_copies(),
    )


async def _resolve_host_names(
    snapshot: Snapshot, is_wanted: Callable[[str], bool]
) -> dict[str, frozenset[str]]:
    hosts = [host for project, host in list_host_names(snapshot) if is_wanted(project)]
    if not hosts or PROXY not in snapshot.services:
        return {}
    from dray.deploy.host_names import resolve_host_names

    names = {host: host.replace("*", "dray-wildcard") for host in hosts[:HOST_NAMES_MAX]}
    resolved = await asyncio.to_thread(resolve_host_names, names.values())
    return {host: resolved[name] for host, name in names.items() if name in resolved}


class _ImageSurvey:
    """Asks nodes for each image, until it is clear that no single loss takes it away."""

    def __init__(self, relays: RelayBroker, base: Baseline, keys: Sequence[ServiceKey]) -> None:
        self._relays, self._base = relays, base
        self._holders: defaultdict[str, set[NodeId]] = defaultdict(set)
        self._spares: defaultdict[str, set[NodeId]] = defaultdict(set)
        self._unknown = set(filter(base.is_ready, base.snapshot.nodes))
        self._open: defaultdict[str, list[ServiceRecord]] = defaultdict(list)
        for record in filter(may_lack_registry, map(base.get_target, keys)):
            name = record.local_image_names[0]
            users = base.image_users[record.project, name]
            if record.spec.mode.kind not in GLOBAL_KINDS and not self._is_safe(record, users):
                self._open[name].append(record)

    def _is_safe(self, record: ServiceRecord, sources: set[NodeId]) -> bool:
        is_copied = record.spec.pinned_image.pull_policy is not PullPolicy.NEVER
        return is_copied and self._base.outlives_any_loss(sources)

    async def run(self) -> dict[str, ImageCopies]:
        queue = iter(sorted(self._unknown))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(IMAGES_TIMEOUT_S), asyncio.TaskGroup() as group:
                for _ in range(_CONCURRENT_QUERIES_MAX):
                    group.create_task(self._ask_nodes(queue))
        unknown = frozenset(self._unknown)
        return {
            name: ImageCopies(
                frozenset(self._holders[name]), unknown, frozenset(self._spares[name])
            )
            for name in self._open
        }

    async def _ask_nodes(self, queue: Iterator[NodeId]) -> None:
        for node_id in queue:
            names = [
                (name, local_name)
                for name, records in self._open.items()
                for local_name in dict.fromkeys(n for r in records for n in r.local_image_names)
            ]
            with contextlib.suppress(DrayError):  # the node stays unknown
                for start in range(0, len(names), IMAGES_PER_QUERY_MAX):
                    await self._ask_node(node_id, names[start : start + IMAGES_PER_QUERY_MAX])
                self._unknown.remove(node_id)

    async def _ask_node(self, node_id: NodeId, names: Sequence[tuple[str, str]]) -> None:
        """Ask for images, each given by its first name and one of its names on the nodes."""
        lookups = tuple(ImageLookup(local_name) for _, local_name in names)
        request = OpenRelay(inspect_images=ImageQuery(lookups))
        async with self._relays.open(node_id, request) as relay:
            async for info in relay.output():
                if isinstance(info, ImageInfo) and info.image_id and 0 <= info.index < len(names):
                    name, local_name = names[info.index]
                    self._holders[name].add(node_id)
                    if any(r.spare_image_name == local_name for r in self._open.get(name, ())):
                        self._spares[name].add(node_id)
                    elif all(
                        self._is_safe(record, self._holders[name])
                        if is_never_pulled(record)
                        else info.digests  # it came from a registry
                        for record in self._open.get(name, ())
                    ):
                        self._open.pop(name, None)
