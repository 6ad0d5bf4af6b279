"""Records which nodes are managers, for placement constraints on `node.role`.

A manager is a node whose host runs a scheduler; so is a cluster's only node. Scheduler records
expire a few seconds after their process exits, so the role is stored in the node record. Otherwise
tasks would move whenever a scheduler restarts or the store is unavailable.

The same loop stores the nodes' mesh entries, which depend on their roles; see `core/mesh.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from dray.addresses import is_ip, parse_host_port
from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError, InvalidRequest, Unavailable
from dray.model import NodeRecord, StoreRevision
from dray.names import NodeId
from dray.scheduler.nodes.core.mesh import find_entry_changes
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import LEADER_KEY, node_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn

MANAGER_ROLE_GRACE_S: Final = 3600.0
"""How long a node stays a manager without a scheduler, measured within one leader term.

Longer than a host upgrade, reboot or repair. Nothing waits for it: to move tasks, drain the node.
"""

_POLL_INTERVAL_S: Final = 0.5
_RECHECK_INTERVAL_S: Final = 10.0  # how soon an expired grace period is noticed


class RoleTracker:
    """Finds nodes whose role has changed, by comparing successive snapshots."""

    def __init__(self, get_peer_host: Callable[[NodeId], str] = lambda _: "") -> None:
        """Start with no history; `get_peer_host` returns the source address of a node's stream."""
        self._get_peer_host = get_peer_host
        self._no_scheduler_since_s: dict[NodeId, float] = {}
        self._sole_node_id: NodeId | None = None  # a manager only for being the only node

    def find_role_changes(
        self, snapshot: Snapshot, observations: Observations, now_s: float
    ) -> list[NodeRecord]:
        """Return the updated records of nodes that became managers or stopped being managers.

        A node that has not connected in this term keeps its role, as does one whose entry cannot be
        read.

        Args:
            observations: What nodes reported: their addresses.
            now_s: Monotonic time.
        """
        hosts, is_only = scheduler_hosts(snapshot), len(snapshot.nodes) == 1
        self._no_scheduler_since_s = {
            node_id: since_s
            for node_id, since_s in self._no_scheduler_since_s.items()
            if node_id in snapshot.nodes
        }
        updated = []
        for node_id, record in snapshot.nodes.items():
            info = observations.node_info(node_id)
            if info is None:
                continue
            address = info.advertise_address
            has_scheduler = record.name in hosts or (
                address in hosts
                and self._is_address_credible(record, address, snapshot, observations)
            )
            is_manager = self._is_manager(record, now_s, has_scheduler, is_only)
            if is_manager is not record.is_manager:
                updated.append(replace(record, is_manager=is_manager))
        return [node for node in updated if node_key(node.node_id) not in snapshot.damaged]

    def _is_address_credible(
        self, record: NodeRecord, address: str, snapshot: Snapshot, observations: Observations
    ) -> bool:
        """Return False if a worker may be reporting a manager's address to attract its tasks."""
        if snapshot.authority is None or record.is_manager:
            return True
        if self._get_peer_host(record.node_id) == address:
            return True
        # Behind NAT the source differs. Then the address must be known to be no other manager's.
        infos = (
            observations.node_info(key) for key, node in snapshot.nodes.items() if node.is_manager
        )
        return all(info is not None and info.advertise_address != address for info in infos)

    def _is_manager(
        self, record: NodeRecord, now_s: float, has_scheduler: bool, is_only: bool
    ) -> bool:
        node_id = record.node_id
        if has_scheduler or is_only:
            self._no_scheduler_since_s.pop(node_id, None)
            if has_scheduler and self._sole_node_id == node_id:
                self._sole_node_id = None
            elif not has_scheduler and not record.is_manager:
                self._sole_node_id = node_id
            return True
        if not record.is_manager or self._sole_node_id == node_id:
            return False
        return now_s - self._no_scheduler_since_s.setdefault(node_id, now_s) < MANAGER_ROLE_GRACE_S


def scheduler_hosts(snapshot: Snapshot) -> set[str]:
    """Return the hosts that run a scheduler now, by IP address or else by name."""
    hosts = set()
    for record in snapshot.schedulers.values():
        try:
            host = parse_host_port(record.address).host
        except InvalidRequest:
            continue  # written by a newer version in another format
        hosts.add(host if is_ip(host) else host.partition(".")[0].lower())
    return hosts


async def sync_node_roles(
    store: Store,
    snapshot_now: Callable[[], Snapshot],
    streams: NodeStreams,
    clock: Clock,
    log: Logger,
) -> None:
    """Write the role and the mesh entry of each node whenever they change, until cancelled."""
    roles = RoleTracker(streams.get_peer_host)
    fence = Compare(
        LEADER_KEY, CompareField.CREATE_REVISION, StoreRevision(streams.epoch.create_revision)
    )
    last_version: tuple[object, ...] = ()
    while True:
        await sleep_in_step(clock, _POLL_INTERVAL_S)
        try:
            snapshot = snapshot_now()
            version = (
                snapshot.revision,
                streams.opened_stream_count,
                streams.observations.key_change_count,
                clock.monotonic_s() // _RECHECK_INTERVAL_S,
            )
            if version == last_version:
                continue
            changed = roles.find_role_changes(snapshot, streams.observations, clock.monotonic_s())
            for record in changed or list(find_entry_changes(snapshot, streams.observations)):
                key = node_key(record.node_id)
                unchanged = Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key])
                txn = Txn((fence, unchanged), (Put(key, encode(record)),), is_safe_to_retry=True)
                if isinstance(await store.commit(txn), Committed) and changed:
                    role = "manager" if record.is_manager else "worker"
                    log.info("role of a node changed", node=record.name, role=role)
            last_version = version
        except Unavailable:  # the store is unavailable, or the mirror is resyncing
            continue
        except DrayError as error:  # the next poll retries
            log.warning("roles of nodes not stored", error=str(error))
