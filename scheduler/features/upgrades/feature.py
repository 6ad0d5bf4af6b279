"""Serves the RPCs for upgrades, and copies the bundles of the latest one to this scheduler."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dray.addresses import parse_host_port
from dray.api.v1 import cluster_pb2, types_pb2
from dray.cluster.upgrade_rules import PROBLEM_CHARS_MAX
from dray.convert import from_proto, to_proto
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition, NotFound, NotLeader
from dray.model import StoreRevision
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import (
    Application,
    Daemon,
    Feature,
    Handlers,
    LeadingDaemon,
    Loops,
)
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.long_operations import LongOperation, check_may_start
from dray.scheduler.features.cluster_backups.feature import build_backup_config
from dray.scheduler.features.upgrades.bundles import BundleStore
from dray.scheduler.features.upgrades.core.facts import ClusterFacts
from dray.scheduler.features.upgrades.core.start import UpgradeRequest, check_bundle, start_upgrade
from dray.scheduler.features.upgrades.loop import UpgradeLoop
from dray.scheduler.state.environment import (
    HandlerResult,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import UPGRADE_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import (
    GetUpgradeResponse,
    NodeUpgrade,
    NodeUpgradeState,
    StartUpgradeResponse,
    UpgradeBundle,
)

COPY_TIMEOUT_S: Final = 1_800.0
COPY_RETRY_INTERVAL_S: Final = 10.0
PRUNE_INTERVAL_S: Final = 3_600.0


class UpgradeService(Handlers):
    """The upgrades of one scheduler."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._loop: UpgradeLoop | None = None
        directory = app.environment.scratch_directory
        self.store = None if directory is None else BundleStore(directory / "bundles")

    async def lead(self, loop: UpgradeLoop) -> None:
        """Run the loop of a leader term until cancelled."""
        self._loop = loop
        try:
            await loop.run()
        finally:
            self._loop = None

    async def collect_facts(self, snapshot: Snapshot) -> ClusterFacts:
        """Return the state of the nodes and of etcd, for deciding about restarts."""
        return await self._leading.collect_facts(snapshot, with_etcd=True)

    async def sync_bundles(self) -> None:
        """Copy the latest upgrade's bundles from other schedulers and prune the rest, forever."""
        environment, before = self._environment, set[str]()
        due_s = 0.0
        while True:
            seen = environment.mirror.revision
            with log_failure(environment.log, "bundles not synchronized", DrayError):
                snapshot = environment.mirror.snapshot
                wanted = {bundle.sha256: bundle for bundle in _list_bundles(snapshot)}
                if wanted.keys() != before or environment.clock.monotonic_s() >= due_s:
                    unused, before = before - wanted.keys(), set(wanted)
                    now_unix_s = environment.clock.unix_s()
                    await asyncio.to_thread(self._bundles.prune, before, unused, now_unix_s)
                    copied = [await self._copy(bundle, snapshot) for bundle in wanted.values()]
                    delay_s = PRUNE_INTERVAL_S if all(copied) else COPY_RETRY_INTERVAL_S
                    due_s = environment.clock.monotonic_s() + delay_s
            await environment.mirror.sleep_until_next_poll(seen, environment.clock, 1.0, 60.0)

    async def _copy(self, bundle: UpgradeBundle, snapshot: Snapshot) -> bool:
        """Copy a bundle from any scheduler unless it is here; return whether it is here now."""
        if await self._bundles.has(bundle.sha256):
            return True
        request = cluster_pb2.DownloadBundleRequest(sha256=bundle.sha256)
        for key, scheduler in snapshot.schedulers.items():
            if key != self._environment.scheduler_id:
                with log_failure(self._environment.log, "bundle not copied", DrayError):
                    address = parse_host_port(scheduler.address)
                    call = self._app.peers.stream(
                        address, "DownloadBundle", request, COPY_TIMEOUT_S
                    )
                    async with contextlib.aclosing(call):
                        await self._store_bundle(bundle, call)
                    return True
        return False

    @property
    def _bundles(self) -> BundleStore:
        if self.store is None:
            raise FailedPrecondition("this scheduler has no directory for bundles")
        return self.store

    @property
    def _leading(self) -> UpgradeLoop:
        if self._loop is None:
            raise NotLeader("the leader has just changed", hint="try again in a moment")
        return self._loop

    async def _store_bundle(self, bundle: UpgradeBundle, messages: AsyncIterator[Any]) -> None:
        async with contextlib.aclosing(_read_chunks(messages)) as chunks:
            await self._bundles.store(bundle, chunks)

    @Rpc("UploadBundle", Right.ADMINISTER)
    async def _upload(self, opened: Any, requests: AsyncIterator[Any]) -> Any:
        bundle = from_proto(opened.bundle, UpgradeBundle, name="bundle")
        check_bundle(bundle)
        await self._store_bundle(bundle, requests)
        header = self._build_header(is_observed=False)
        return cluster_pb2.UploadBundleResponse(header=to_proto(header, types_pb2.ResponseHeader))

    @Rpc("DownloadBundle", Right.OPERATE, rules=Rule.ANY_NODE)  # operators add workers
    async def _download(self, request: Any) -> AsyncIterator[Any]:
        snapshot = self._environment.mirror.snapshot
        sha256 = request.sha256 or _find_sha256(snapshot, request.version, request.architecture)
        is_known = any(bundle.sha256 == sha256 for bundle in _list_bundles(snapshot))
        if is_known and (request.sha256 or await self._bundles.has(sha256)):
            chunks = self._bundles.read(sha256)
        elif request.version and not request.sha256:
            chunks = self._bundles.pack_installed(request.version, request.architecture)
        else:
            raise NotFound("the latest upgrade has no such bundle")
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                yield cluster_pb2.DownloadBundleResponse(archive=chunk)

    @Rpc("StartUpgrade", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=15.0)
    async def _start(self, request: cluster_pb2.StartUpgradeRequest) -> HandlerResult:
        bundles = tuple(from_proto(item, UpgradeBundle, name="bundles") for item in request.bundles)
        facts = await self.collect_facts(self._environment.mirror.snapshot)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            revision = snapshot.mod_revisions.get(UPGRADE_KEY, StoreRevision(0))
            check_revision("the upgrade", call.if_revision, revision)
            operation = LongOperation.ROLLBACK if request.rollback else LongOperation.UPGRADE
            conditions = check_may_start(snapshot, operation)
            asked = UpgradeRequest(
                *(call.request_id, request.version, bundles, request.rollback, request.timeout_s),
                *(call.user, call.now_unix_s),
            )
            upgrade = start_upgrade(snapshot.upgrade, asked, facts)
            return Draft(
                (Compare(UPGRADE_KEY, CompareField.MOD_REVISION, revision), *conditions),
                () if upgrade == snapshot.upgrade else (Put(UPGRADE_KEY, encode(upgrade)),),
                replace(snapshot, upgrade=upgrade),
                StartUpgradeResponse(upgrade=upgrade),
            )

        result = await self._writer.commit_or_dry_run(request, draft)
        if facts.is_etcd_managed or request.rollback:
            return result
        return replace(result, warnings=("the external etcd is neither backed up nor upgraded",))

    @Rpc("GetUpgrade", Right.INSPECT, Routing.LEADER)
    async def _get(self, _: cluster_pb2.GetUpgradeRequest) -> HandlerResult:
        state = self._states.current()
        upgrade = state.snapshot.upgrade
        nodes = []
        for node in (await self._leading.collect_facts(state.snapshot, with_etcd=False)).nodes:
            judged = node.judge(upgrade)
            problem = (
                node.report.problem if node.report and judged is NodeUpgradeState.FAILED else ""
            )
            nodes.append(
                NodeUpgrade(
                    *(node.name, judged, node.version, node.architecture, node.address),
                    *(node.is_manager, node.is_leader, problem[:PROBLEM_CHARS_MAX]),
                )
            )
        return HandlerResult(GetUpgradeResponse(upgrade=upgrade, nodes=tuple(nodes)), state)


async def _read_chunks(requests: AsyncIterator[Any]) -> AsyncGenerator[bytes]:
    async for request in requests:
        yield request.archive


def _list_bundles(snapshot: Snapshot) -> tuple[UpgradeBundle, ...]:
    upgrade = snapshot.upgrade
    return () if upgrade is None else (*upgrade.bundles, *upgrade.previous_bundles)


def _find_sha256(snapshot: Snapshot, version: str, architecture: str) -> str:
    if (upgrade := snapshot.upgrade) is None:
        return ""
    known = {upgrade.previous_version: upgrade.previous_bundles, upgrade.version: upgrade.bundles}
    bundles = known.get(version, ())
    return next((bundle.sha256 for bundle in bundles if bundle.architecture == architecture), "")


def _list_loops(daemon: Daemon) -> Loops:
    return {"bundles": daemon.app.get(UpgradeService).sync_bundles}


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    app, backups = daemon.app, build_backup_config(daemon)
    service, fence = app.get(UpgradeService), daemon.term.fence
    loop = UpgradeLoop(
        app.environment, daemon.streams, fence, daemon.etcd.members, backups, service.store
    )
    return {"upgrades": partial(service.lead, loop)}


UPGRADES: Final = Feature(
    handlers=(UpgradeService,), loops=_list_loops, leader_loops=_list_leader_loops
)
