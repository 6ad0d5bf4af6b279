"""Handles the RPCs of local directories: where their data is, uploads, and updates of volumes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.cluster.directories import is_digest, make_directory_volume_name
from dray.cluster.relay_messages import OpenRelay
from dray.convert import from_proto, to_proto
from dray.daemon.failures import log_failure
from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from dray.model import (
    Availability,
    EventKind,
    EventLevel,
    ServerDirectory,
    StoreRevision,
    VolumeSpec,
)
from dray.names import NodeId, check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.policy.enforcement import TenantPolicy
from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.application.relayed import RelayHandlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.rules.places import check_may_join_place
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.directories.core import (
    find_existing_data,
    find_imported_file,
    list_copies,
    suits_new_volume,
)
from dray.scheduler.features.directories.distribution import Distribution
from dray.scheduler.features.directories.mirroring import (
    Mirroring,
    inspect_server_directory,
    list_outdated_services,
)
from dray.scheduler.features.directories.retirement import Retirement
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.features.volumes.handlers.inventory import NODES_MAX, InventoryHandlers
from dray.scheduler.nodes.core.directories import Version, rank_holders
from dray.scheduler.nodes.directories import ask_node, copy_version, list_ready_nodes
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node, pinned_node_name
from dray.scheduler.state.core.lookup import find_node, find_project
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import project_key, volume_key
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Txn
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX
from dray.utils.polling import poll
from dray.views import (
    DataInventory,
    DataQuery,
    DirectoryAction,
    DirectoryClaim,
    DirectoryCommand,
    DirectoryReport,
    LocateDirectoriesResponse,
    SendDirectoryResponse,
    UpdateDirectoryResponse,
)

CLAIMS_MAX: Final = 1_000
OVERWRITTEN_PATHS_MAX: Final = 1_000
FORWARD_TIMEOUT_S: Final = 600.0  # for copying and comparing files
_FIRST_NODE_TIMEOUT_S: Final = 15.0  # for nodes to connect to a new leader
_HOLD_TIMEOUT_S: Final = 15.0  # enough to convert or move a small volume
_CONCURRENT_NODES_MAX: Final = 8


class DirectoryHandlers(RelayHandlers):
    """The RPCs of local directories. Only the leader reaches the nodes."""

    @Rpc("LocateDirectories", Right.DEPLOY, Routing.LEADER, forward_timeout_s=FORWARD_TIMEOUT_S)
    async def locate_directories(self, request: Any) -> HandlerResult:
        """List a project's volumes, and give new ones the data that nodes have."""
        project, is_tenant = check_project_name(request.project), bool(self._find_tenant(request))
        if max(len(request.claims), len(request.server_directories)) > CLAIMS_MAX:
            raise InvalidRequest(f"the limit is {CLAIMS_MAX} local directories")
        claims = [from_proto(claim, DirectoryClaim, name="claims") for claim in request.claims]
        for claim in claims:
            _check_volume(project, claim.volume)
            if is_tenant:
                raise PermissionDenied("a tenant cannot use the directories of nodes")
            if not claim.path.startswith("/") or (claim.is_required and not claim.nodes):
                raise InvalidRequest("a claim needs an absolute path, and a required one a node")
        inventories = await self._search(project, claims)
        locations = [
            await self._locate(project, claim, inventories, is_dry_run=request.dry_run)
            for claim in claims
        ]
        server_directories = [
            DirectoryReport(problem="a tenant cannot read the directories of nodes")
            if is_tenant
            else await inspect_server_directory(
                self._environment, from_proto(item, ServerDirectory)
            )
            for item in request.server_directories
        ]
        outdated = await list_outdated_services(
            self._environment, project, set(request.checked_services)
        )
        state = self._states.current()
        pins = state.snapshot.volume_pins.values()
        volumes = {pin.volume for pin in pins if pin.project == project and not pin.is_removed}
        response = LocateDirectoriesResponse(
            volumes=tuple(sorted(name for name in volumes if not name.startswith("/"))),
            locations=tuple(locations),
            is_tenant=is_tenant,
            server_directories=tuple(server_directories),
            has_mirrors=True,
            outdated_services=outdated,
        )
        return HandlerResult(response, state)

    async def _search(
        self, project: str, claims: Sequence[DirectoryClaim]
    ) -> Sequence[DataInventory]:
        """Return what nodes have at the paths of the claims whose node is open."""
        snapshot = self._states.current().snapshot
        wanted = dict.fromkeys(
            name
            for claim in claims
            if VolumeKey(project, claim.volume.name) not in snapshot.volume_pins
            and not (claim.is_required or claim.prefers_caller_node)
            for name in (claim.path, *claim.other_data)
            if "{{" not in name
        )
        paths = tuple(wanted)[:CLAIMS_MAX]
        names = sorted(snapshot.node_names)[:NODES_MAX] if paths else []
        found = await self._app.get(InventoryHandlers).ask_nodes(names, DataQuery(paths, project))
        ready = filter(None, map(snapshot.nodes.get, list_ready_nodes(self._environment)))
        active = {node.name for node in ready if node.availability is Availability.ACTIVE}
        for inventory in found:
            if inventory.problem and inventory.node in active:  # a new volume would hide its data
                raise Unavailable(
                    f"it is unknown whether {inventory.node} has data of {project}: "
                    f"{inventory.problem}",
                    hint=f"try again; if it has none, first `dray node pause {inventory.node}`",
                )
        return found

    async def _locate(
        self,
        project: str,
        claim: DirectoryClaim,
        inventories: Sequence[DataInventory],
        *,
        is_dry_run: bool,
    ) -> DirectoryReport:
        snapshot, key = self._states.current().snapshot, VolumeKey(project, claim.volume.name)
        command = DirectoryCommand(DirectoryAction.LOCATE, project, "", claim.volume, claim.path)
        asked = claim.nodes[0] if claim.is_required else claim.caller_node
        pin = snapshot.volume_pins.get(key)
        # An import brings back the data that has left the cluster with its node.
        is_returning = claim.is_required and pin is not None and pin.node_id not in snapshot.nodes
        if pin is not None and not (pin.is_removed or is_returning):
            report, node = DirectoryReport(), pinned_node_name(snapshot, pin)
            if asked:
                node_id = find_node(snapshot, asked).node_id
                report = await ask_node(self._environment, node_id, command)
                if report.is_in_place and node_id != pin.node_id:  # a stale copy
                    report = DirectoryReport(left_unix_s=pin.since_unix_s)
            if claim.is_required and not report.is_in_place:
                label = f"{project}/{claim.volume.key}"
                raise FailedPrecondition(
                    f"{claim.path} cannot become {label}: that volume has other data on {node}",
                    hint=f"if that is not needed, run `dray volume rm {label} --node {node}`",
                )
            return replace(report, node=node, host_path=pin.host_path)
        if node := find_imported_file(snapshot, project, claim):
            return DirectoryReport(node=node)
        if asked:
            check_may_join_place(snapshot, project, find_node(snapshot, asked).node_id, claim.path)
        if not (asked and (claim.is_required or claim.prefers_caller_node)):
            found = "" if pin else find_existing_data(snapshot, project, claim, inventories)
            caller = find_node(snapshot, asked) if asked and claim.may_use_caller_node else None
            if (
                caller is None
                or found not in ("", caller.name)
                or not suits_new_volume(snapshot, project, caller, inventories)
            ):
                return DirectoryReport(node=found)
        record = find_node(snapshot, asked)
        if not is_dry_run:
            adopt = replace(command, action=DirectoryAction.ADOPT)
            await ask_node(self._environment, record.node_id, adopt)
            await self._pin(key, record.node_id, claim.path)
        return DirectoryReport(node=record.name, is_in_place=True, host_path=claim.path)

    async def _pin(self, key: VolumeKey, node_id: NodeId, host_path: str) -> None:
        """Store the pin of an adopted directory, and wait until this scheduler's mirror has it."""
        environment, stored = self._environment, volume_key(key.project, key.volume)
        item, snapshot = (await environment.store.get(stored)).item, environment.mirror.snapshot
        old = snapshot.volume_pins.get(key)
        pin = pin_volume_to_node(snapshot, key, node_id, environment.clock.unix_s(), is_made=True)
        pin = replace(pin, host_path=host_path)
        unchanged = Compare(
            stored, CompareField.MOD_REVISION, StoreRevision(item.mod_revision if item else 0)
        )
        txn = Txn((unchanged,), (Put(stored, encode(pin)),), is_safe_to_retry=True)
        is_free = (old.is_removed or old.node_id not in snapshot.nodes) if old else item is None
        if not is_free or not isinstance(result := await environment.store.commit(txn), Committed):
            raise Unavailable(f"another deployment is creating volume {key.volume}")
        await environment.mirror.wait_revision(result.revision)

    @Rpc("SendDirectory", Right.DEPLOY, Routing.LEADER)
    async def send_directory(self, opened: Any, requests: AsyncIterator[Any]) -> Any:
        """Pass an upload on to one node; `Distribution` copies it to others when it is used."""
        project = check_project_name(opened.project)
        if not is_digest(opened.digest):
            raise InvalidRequest("digest is not a SHA-256 in hex", context={"field": "digest"})
        snapshot = self._states.current().snapshot
        record = find_node(snapshot, opened.node or await self._choose_receiver(project))
        command = DirectoryCommand(DirectoryAction.RECEIVE, project, opened.digest)
        await self._relay_archive(requests, record.node_id, OpenRelay(directory=command))
        query = replace(command, action=DirectoryAction.LIST_MISSING)
        report = replace(await ask_node(self._environment, record.node_id, query), node=record.name)
        response = SendDirectoryResponse(self._build_header(), report)
        return to_proto(response, cluster_pb2.SendDirectoryResponse)

    async def _choose_receiver(self, project: str) -> NodeId:
        async for _ in poll(self._environment.clock, 0.25, _FIRST_NODE_TIMEOUT_S):
            if ready := list_ready_nodes(self._environment):
                return rank_holders(project, ready)[0]
        raise Unavailable(
            "cannot send a local directory: no node can be reached", hint="see `dray node ls`"
        )

    @Rpc("UpdateDirectory", Right.DEPLOY, Routing.LEADER, forward_timeout_s=FORWARD_TIMEOUT_S)
    async def update_directory(self, request: Any) -> HandlerResult:
        """Bring a version's edits into each current copy of its volume."""
        project = check_project_name(request.project)
        volume = from_proto(request.volume, VolumeSpec, name="volume")
        _check_volume(project, volume)
        if len(request.overwrite) > OVERWRITTEN_PATHS_MAX:
            raise InvalidRequest(f"the limit is {OVERWRITTEN_PATHS_MAX} paths to overwrite")
        action = DirectoryAction.CHECK if request.dry_run else DirectoryAction.UPDATE
        command = DirectoryCommand(action, project, overwrite=tuple(request.overwrite))
        if _writes_files(command):
            stored = await self._environment.store.get(project_key(project))
            if stored.item is not None:
                await self._environment.mirror.wait_revision(stored.item.mod_revision)
        elif request.dry_run:  # the first call of a deployment
            await self._wait_while_held(VolumeKey(project, volume.name))
        state = self._states.current()
        snapshot = state.snapshot
        if _writes_files(command) and not any(
            (spec.name, spec.local) == (volume.name, volume.local)
            for spec in find_project(snapshot, project).spec.volumes
        ):
            raise _build_superseded_error(project, volume)
        if tenant := self._find_tenant(request):
            TenantPolicy(snapshot, tenant, project).check_volume(volume.name)
        observed = state.leader_state.observed.nodes if state.leader_state else {}
        semaphore = asyncio.Semaphore(_CONCURRENT_NODES_MAX)
        ready = set(list_ready_nodes(self._environment))

        async def update(node_id: NodeId, name: str) -> DirectoryReport:
            record, report = snapshot.nodes.get(node_id), DirectoryReport(problem="it is not ready")
            if node_id in ready:
                check_editable(snapshot, snapshot.volume_pins.get(VolumeKey(project, name)))
                async with semaphore:
                    copy = replace(volume, name=name)
                    report = await self._update_copy(replace(command, volume=copy), node_id)
            return replace(report, node=record.name if record else node_id)

        copies = list_copies(snapshot, observed, project, volume)
        results = await asyncio.gather(*(update(*copy) for copy in copies), return_exceptions=True)
        reports = []
        for result in results:
            if isinstance(result, BaseException):
                raise result
            reports.append(result)
        return HandlerResult(UpdateDirectoryResponse(reports=tuple(reports)), state)

    async def _wait_while_held(self, key: VolumeKey) -> None:
        async for _ in poll(self._environment.clock, 0.25, _HOLD_TIMEOUT_S):
            pin = self._environment.mirror.snapshot.volume_pins.get(key)
            if pin is None or not pin.is_held:
                return

    async def _update_copy(self, command: DirectoryCommand, node_id: NodeId) -> DirectoryReport:
        environment, project, volume = self._environment, command.project, command.volume
        assert volume is not None
        assert volume.local is not None
        is_writing = _writes_files(command)
        version = Version(project, volume.local.digest)
        await copy_version(environment, version, node_id, is_whole=is_writing)

        async def ask() -> DirectoryReport:
            if is_writing:  # a later deployment may have finished during a copy
                deployed = find_project(environment.mirror.snapshot, project).spec.volumes
                if (volume.key, volume.local) not in ((spec.key, spec.local) for spec in deployed):
                    raise _build_superseded_error(project, volume)
            return await ask_node(environment, node_id, command)

        report = await ask()
        if not report.unknown_digests or (is_writing and not report.conflicts):
            return report
        for digest in report.unknown_digests:  # it received them on another node
            with contextlib.suppress(NotFound):  # then no file counts as shipped by that one
                await copy_version(environment, Version(project, digest), node_id, is_whole=False)
        return await ask()


def _writes_files(command: DirectoryCommand) -> bool:
    return command.action is DirectoryAction.UPDATE and not command.overwrite


def _build_superseded_error(project: str, volume: VolumeSpec) -> FailedPrecondition:
    return FailedPrecondition(f"another version of {project}/{volume.key} is deployed")


def _check_volume(project: str, volume: VolumeSpec) -> None:
    """Refuse anything but the volume of one of this project's local directories."""
    is_file = volume.local is not None and volume.local.is_file
    name = make_directory_volume_name(project, volume.key, is_file=is_file)
    is_plain = not (volume.driver or volume.driver_opts or volume.external or volume.labels)
    if volume.name.removesuffix(REPLICA_VOLUME_SUFFIX) != name or not (volume.local and is_plain):
        raise InvalidRequest(f"{volume.key[:200]!r} is not a local directory of {project}")


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment = daemon.app.environment

    async def warn(message: str) -> None:
        draft = EventDraft(EventKind.CLUSTER, EventLevel.WARNING, "directories", message, message)
        snapshot, now_unix_s = environment.mirror.snapshot, environment.clock.unix_s()
        with log_failure(environment.log, "event not recorded", DrayError):
            fence = daemon.term.fence
            await commit_with_events(environment.store, snapshot, fence, now_unix_s, (), (draft,))

    return {
        "distribution of directories": Distribution(environment).run,
        "mirroring of directories": Mirroring(environment, warn).run,
        "retirement of directories": Retirement(environment).run,
    }


DIRECTORIES: Final = Feature(handlers=(DirectoryHandlers,), leader_loops=_list_leader_loops)
