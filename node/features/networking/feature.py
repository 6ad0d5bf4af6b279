"""Runs gossip, the overlay network and DNS, and applies the node's configuration to them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock, sleep_in_step
from dray.cluster.mesh import is_mesh_address
from dray.cluster.port_reports import PortQuery
from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.cluster.relay_messages import MembersQuery
from dray.daemon.log import Logger
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError
from dray.model import FactView, Member
from dray.names import TaskId
from dray.node.agent.agent import ADOPTION_WAIT_S
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.core.peers import (
    SUBNET_FACT_NAME,
    build_network_config,
    encode_subnet_fact,
    find_plain_zone,
    has_other_members,
    list_gossip_seeds,
)
from dray.node.agent.core.published_endpoints import list_dns_clients
from dray.node.daemon.node import Feature, Node
from dray.node.gossip.core.facts.packing import ZONE_FACT_NAME
from dray.node.interfaces import NetworkConfig, PublicKeys, ViewSource, wait_for_member_change
from dray.node.session.relays import Relay
from dray.node.session.reports import SendToLeader
from dray.node.settings import NodeSettings
from dray.utils.concurrency import run_both
from dray.views import DnsQuery, GossipMember, MembersAnswer

ETCD_PORTS: Final = (2379, 2380, STORE_PORT, PEER_PORT)  # etcd's defaults and managed etcd's
STORED_PEERS_TTL_S: Final = 60.0  # stored peers count this long, and until gossip knows any
DNS_CLIENTS_DEBOUNCE_S: Final = 0.01
MEMBERS_PER_MESSAGE_MAX: Final = 1_000  # members in one message
ENCRYPTION_REPORT_INTERVAL_S: Final = 1.0

# A new peer's first container takes longer than this to start.
RECONCILE_INTERVAL_MIN_S: Final = 0.2
RETRY_INTERVAL_S: Final = 2.0


def declare_networking(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    network, configurator = node.network, _Configurator(node)
    return Feature(
        loops={
            "gossip": partial(_run_gossip, node),
            "network": configurator.reconcile_network,
            "network-repair": network.keep,
            "paths": partial(network.encryption.paths.run, node.settings.scheduler),
            "balance": partial(network.follow, node.gossip),
            "dns": node.dns.run,
            "clients": partial(_sync_dns_clients, node),
        },
        reports=(partial(_report_encryption, node), network.port_reporter.send_reports),
        relays={
            "members": _serve_gossip_members,
            "dns": _explain_name,
            "check_ports": _check_ports,
        },
        apply_config=configurator.apply_config,
    )


class _Configurator:
    """Derives the settings of gossip and of the network from the node's configuration."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._config = node.config  # the newest one whose keys exist
        self._public_keys: PublicKeys = ()
        self._has_return_path: bool | None = None
        self._reconciler = NetworkReconciler(node.clock, node.log)

    async def apply_config(self, config: NodeConfig) -> None:
        """Apply the stored configuration, or a new one from the leader."""
        node = self._node
        if self._has_return_path is None:
            self._has_return_path = await node.network.supports_return_path()
        self._public_keys = await node.network.encryption.ensure_keys(config.cluster.encryption)
        self._config = config
        if config.keyring:
            node.gossip.set_keyring(config.keyring)
        plain_zone = find_plain_zone(config, node.settings.advertise)
        fact = encode_subnet_fact(
            config.record, self._public_keys, plain_zone, has_return_path=self._has_return_path
        )
        node.gossip.publish_fact(SUBNET_FACT_NAME, fact)
        if seeds := list_gossip_seeds(config, node.settings.gossip_port):
            node.gossip.join(seeds)
        node.gossip.publish_fact(ZONE_FACT_NAME, config.record.zone.encode() or None)
        if config.removed_nodes:
            node.gossip.remove_nodes(config.removed_nodes)
        self._reconciler.mark_reconfigured()

    async def reconcile_network(self) -> None:
        """Keep the host's network in sync with the node's configuration and gossip."""
        node = self._node
        disk, clock = node.host.disk, node.clock
        last = await asyncio.to_thread(disk.read_network)
        before = last.peers if last is not None else ()
        kept_until_s = clock.monotonic_s() + STORED_PEERS_TTL_S
        address, closed = node.settings.advertise, _list_blocked_ports(node.settings)
        built: tuple[object, NetworkConfig] | None = None

        def wanted_by(view: FactView) -> NetworkConfig:
            nonlocal before, built
            if before and clock.monotonic_s() >= kept_until_s and has_other_members(view):
                before = ()  # gossip knows all members by now
            config, keys = self._config, self._public_keys
            inputs = (view.members_sequence, config, keys, before)
            if built is None or built[0] != inputs:  # building it visits all members
                wanted = build_network_config(
                    config, address, view, before, closed_ports=closed, public_keys=keys
                )
                built = (inputs, wanted)
            return built[1]

        async def ensure(wanted: NetworkConfig) -> None:
            await asyncio.to_thread(disk.write_network, wanted)
            await node.network.ensure(wanted)

        async def expire_stored_peers() -> None:
            await clock.sleep(STORED_PEERS_TTL_S)
            self._reconciler.mark_reconfigured()

        await run_both(self._reconciler.run(node.gossip, wanted_by, ensure), expire_stored_peers())


class NetworkReconciler:
    """Follows gossip and the node's configuration."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        """Follow nothing until `run`."""
        self._clock = clock
        self._log = log
        self._is_reconfigured = asyncio.Event()

    def mark_reconfigured(self) -> None:
        """Note that the node has another configuration."""
        self._is_reconfigured.set()

    async def run(
        self,
        source: ViewSource,
        wanted_by: Callable[[FactView], NetworkConfig],
        ensure: Callable[[NetworkConfig], Awaitable[None]],
    ) -> None:
        """Keep the network in its desired state; runs forever.

        Args:
            source: Provides the peers.
            wanted_by: Computes the desired network from a view and the node's configuration.
            ensure: Applies it; retried after a `DrayError`.
        """
        applied = None
        while True:
            self._is_reconfigured.clear()  # before it is read: what comes meanwhile counts
            view = source.view()
            desired = wanted_by(view)
            if desired != applied:
                try:
                    await ensure(desired)
                except DrayError as error:
                    self._log.warning("network is not ready", error=str(error))
                    applied = None  # it may be partly applied
                    await self._clock.sleep(RETRY_INTERVAL_S)
                    continue
                applied = desired
            await self._clock.sleep(RECONCILE_INTERVAL_MIN_S)
            await wait_for_first(wait_for_member_change(source, view), self._is_reconfigured.wait())


def _list_blocked_ports(settings: NodeSettings) -> tuple[int, ...]:
    """Return the control plane ports that containers may not reach.

    The API ports are closed only without TLS. The node does not know whether etcd uses TLS.
    """
    api = {address.port for address in settings.scheduler} if settings.insecure else set()
    return tuple(sorted({*ETCD_PORTS, *api}))


async def _run_gossip(node: Node) -> None:
    """Start gossip once endpoints are published: a new boot number voids the old ones."""
    await wait_for_first(
        node.agent.endpoints_published.wait(), node.clock.sleep(ADOPTION_WAIT_S + 1)
    )
    if is_mesh_address(node.settings.advertise):  # the network assigns it to the host
        await node.network.encryption.was_applied.wait()
    await node.gossip.run()


async def _sync_dns_clients(node: Node) -> None:
    """Tell the name server the tasks' addresses, before their first query."""
    number = -1
    sent: tuple[AssignedTasks | None, Mapping[TaskId, str]] = (None, {})
    while True:
        number = await node.agent.tasks.changed.wait(number)
        assigned, states = node.agent.assigned, node.agent.tasks.states
        addresses = {
            state.task_id: state.address for state in states.values() if not state.has_attempt_ended
        }
        if assigned is not None and (assigned is not sent[0] or addresses != sent[1]):
            node.dns.set_clients(list_dns_clients(assigned, states.values()))
            members = assigned.member_services
            node.dns.set_member_services({key: member.replicas for key, member in members.items()})
            sent = (assigned, addresses)
        await node.clock.sleep(DNS_CLIENTS_DEBOUNCE_S)


async def _report_encryption(node: Node, send: SendToLeader) -> None:
    sent = None
    while True:
        report = await node.network.build_encryption_report()
        if report is not None and report != sent:
            await send(report)
        sent = report
        await sleep_in_step(node.clock, ENCRYPTION_REPORT_INTERVAL_S)


async def _explain_name(node: Node, relay: Relay, query: DnsQuery) -> None:
    await relay.send(await node.dns.explain(query))


async def _check_ports(node: Node, relay: Relay, query: PortQuery) -> None:
    await node.network.port_reporter.require_free(query)


async def _serve_gossip_members(node: Node, relay: Relay, _: MembersQuery) -> None:
    now_s = node.clock.monotonic_s()
    view = node.gossip.view()
    members = [_to_gossip_member(member, now_s) for member in view.members()]
    for first in range(0, max(len(members), 1), MEMBERS_PER_MESSAGE_MAX):
        answer = MembersAnswer(tuple(members[first : first + MEMBERS_PER_MESSAGE_MAX]))
        await relay.send(answer)


def _to_gossip_member(member: Member, now_s: float) -> GossipMember:
    """Return a member for users, with ages instead of times."""
    contact = member.last_contact_at_s
    return GossipMember(
        member.node_id,
        member.name,
        HostPort(member.address, member.gossip_port) if member.address else None,
        member.life,
        member.incarnation,
        member.state,
        member.seen,
        None if contact is None else max(0.0, now_s - contact),
        member.heard_state,
        member.heard_from,
        member.rtt_s,
        member.flaps,
        max(0.0, now_s - member.state_since_s),
    )
