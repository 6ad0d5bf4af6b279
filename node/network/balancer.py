"""Builds the nftables load balancing and isolation entries from gossip, local tasks and peers.

Each write is one transaction with all changes; afterwards `close_ended_connections` deletes the
conntrack entries of removed endpoints. The methods block and must be called one at a time, except
that writes for this node's tasks may go on during that scan.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.clock import Clock, SystemClock
from dray.cluster.default_addresses import choose_default_address
from dray.cluster.port_reports import PortRefusal, ServicePorts, digest_ports
from dray.errors import DrayError
from dray.model import (
    FactKey,
    FactView,
    MemberState,
    ServiceFacts,
    ServiceKey,
)
from dray.names import NodeId, TaskId
from dray.node.core.gossiped_ports import unpack_ports
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint
from dray.node.gossip.core.facts.packing import service_fact_name
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.connection_closer import ConnectionCloser
from dray.node.network.core import plan
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.table.admission import PortPolicy
from dray.node.network.core.table.handover import PreviousTable
from dray.node.network.core.table.isolation import TaskFirewallInfo, build_isolation_entries
from dray.node.network.core.table.load_balancing import (
    NodePort,
    bind_to_default,
    build_admission_entries,
    build_hint_entries,
    build_host_port_entries,
    build_network_membership_entries,
    ingress_mode_ports,
    list_port_backends,
    service_match_entries,
)
from dray.node.network.core.table.moved_members import MovedMembers
from dray.node.network.core.table.return_path import (
    GATEWAYS_MAP,
    RETURNING_PEERS_SET,
    ZONES_MAP,
    derive_zone,
)
from dray.node.network.core.table.ruleset import HOST_PORTS_SET, AddressLayout
from dray.node.network.core.table.service_table import ServiceTable, ServiceUpdate
from dray.node.network.core.table.state import NftEntries, NftEntry, NftTableState
from dray.node.network.linux.bridge_ports import HairpinModeTracker
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaim, PortClaims

_PEERS_OWNER: Final = "peers"
_MOVED_OWNER: Final = "moved"
_HOST_PORTS_OWNER: Final = "host ports"
_EGRESS_OWNER: Final = "egress"
_ADMISSION_OWNER: Final = "admission"
_HELD_OWNER: Final = "held"
_WATCHED_OWNER: Final = "watched"
_PREVIOUS_TABLE_OWNER: Final = "~previous"  # sorts after all other owners, which are served first
_PREVIOUS_ADMISSION_OWNER: Final = "~previous admission"


class LoadBalancerTable:
    """The content of dray's nftables table on this node."""

    def __init__(
        self,
        config: NetworkConfig,
        firewall: Firewall,
        claims: PortClaims,
        clock: Clock | None = None,
        moved_members: MovedMembers | None = None,
        *,
        has_lists: bool = True,
        has_return_path: bool = False,
    ) -> None:
        """Start empty; nothing is written. See `AddressLayout` for the flags."""
        self._has_lists = has_lists
        self._has_return_path = has_return_path
        self._port_policy = PortPolicy()
        self.moved_members = moved_members or MovedMembers()
        self._firewall = firewall
        self._port_claims = claims
        self._closer = ConnectionCloser(firewall, clock or SystemClock())
        self._node_id: NodeId = config.node_id
        self._table = NftTableState(plan.build_address_layout(config))
        self._services: dict[ServiceKey, ServiceTable] = {}
        self._udp_ports_by_service: dict[ServiceKey, frozenset[range]] = {}
        self._tasks: dict[TaskId, AttachedTask] = {}
        self._local_networks: frozenset[str] = frozenset()
        self._view: FactView | None = None
        self._services_that_lost_ports: set[ServiceKey] = set()  # lost a port to a live service
        self._changed_services: set[ServiceKey] = set()  # since their entries were made
        self._new_udp_ports: set[range] = set()  # published since the last write
        self._udp_error = ""
        self._previous_table: PreviousTable | None = None
        self._has_ipv6 = False
        self._is_written = False
        self._kernel_table_may_differ = False  # the kernel's table may differ after a failed write
        self._hairpins = HairpinModeTracker()
        self._port_errors_by_service: dict[ServiceKey, tuple[PortRefusal, ...]] = {}
        self._refused_claims: dict[ServiceKey, list[PortClaim]] = {}
        self._port_digests: dict[ServiceKey, bytes] = {}
        self._changed_services.update(self.moved_members.services.values())
        self.configure(config)

    def configure(self, config: NetworkConfig) -> None:
        """Apply new peers and addresses; not written yet."""
        if self._has_ipv6 != bool(config.range6_cidr):
            self._has_ipv6 = bool(config.range6_cidr)
            self._changed_services |= set(self._view.services() if self._view else ())
        new_layout = replace(
            plan.build_address_layout(config),
            has_lists=self._has_lists,
            has_return_path=self._has_return_path,
            port_policy=self._port_policy,
        )
        self._set_layout(new_layout)
        entries: dict[NftEntry, str] = {}
        for peer in config.peers:
            if peer.subnet and peer.node_id != config.node_id:
                entries |= _build_peer_entries(peer, new_layout)
        self._table.set_owner_entries(_PEERS_OWNER, entries)

    def set_port_policy(self, policy: PortPolicy) -> None:
        """Apply the host's restrictions of published ports; not written yet."""
        if policy != self._port_policy:
            self._port_policy = policy
            # The new table may lack the maps of these entries.
            for owner in self._table.owners():
                if owner.startswith((_ADMISSION_OWNER, _PREVIOUS_ADMISSION_OWNER)):
                    self._table.set_owner_entries(owner, {})
            self._changed_services |= set(self._services)
            self._set_layout(replace(self._table.layout, port_policy=policy))
            self._inherit_admission()

    def _inherit_admission(self) -> None:
        previous = self._previous_table
        entries = previous.select_admission_entries(self._table.layout) if previous else {}
        self._table.set_owner_entries(_PREVIOUS_ADMISSION_OWNER, entries)

    def _set_layout(self, layout: AddressLayout) -> None:
        if layout != self._table.layout:
            self._table.render_rebuild_transaction(layout)
            self._is_written = False  # the next write replaces the table

    def get_default_address(self, project: str) -> str:
        """Return the address of a project's ports that name none; empty: all."""
        return choose_default_address(project, self._port_policy.default_address)

    def inherit_previous_table(self, listing: str) -> None:
        """Serve the previous daemon's table as well, until `end_handover`; not written yet.

        Args:
            listing: That table, from `Firewall.list_table`. Addresses of this node without a
                task (`set_task`) are left out.
        """
        self._previous_table = PreviousTable(listing, has_lists=self._has_lists)
        self._inherit_admission()
        addresses = {task.firewall_info.address for task in self._tasks.values()}
        self._drop_previous_backends(
            lambda address: self._is_local_address(address) and address not in addresses
        )

    def end_handover(self) -> None:
        """Stop serving the previous table; not written yet."""
        if self._previous_table is None:
            return
        self._recompute_changed_entries()
        served = {address for known in self._services.values() for address in known.flow_addresses}
        inside = filter(
            self._table.layout.is_cluster_address, self._previous_table.backend_addresses()
        )
        self._closer.ended |= frozenset(inside) - served
        self._previous_table = None
        self._table.set_owner_entries(_PREVIOUS_TABLE_OWNER, {})
        self._inherit_admission()
        self._changed_services.update(self.moved_members.services.values())
        self._changed_services |= set(self._services) | set(
            self._view.services() if self._view else ()
        )

    def _drop_previous_backends(
        self, is_gone: Callable[[str], bool], only: Iterable[NftEntry] | None = None
    ) -> None:
        assert self._previous_table is not None
        has_changed = self._previous_table.drop_backends(is_gone, only)
        if has_changed or not self._table.has_entries(_PREVIOUS_TABLE_OWNER):
            self._table.set_owner_entries(_PREVIOUS_TABLE_OWNER, self._previous_table.entries())

    def _is_local_address(self, address: str) -> bool:
        return self._table.layout.is_local_address(address)

    @property
    def is_handing_over(self) -> bool:
        """Whether the previous daemon's table is served as well."""
        return self._previous_table is not None

    @property
    def next_conntrack_scan_at_s(self) -> float:
        """When `close_ended_connections` is next due (monotonic); infinite if never."""
        return self._closer.due_at_s

    def set_task(self, task_id: TaskId, task: AttachedTask | None) -> None:
        """Replace one of the node's tasks, or remove it; not written yet."""
        owner = f"task {task_id}"
        old = self._tasks.pop(task_id, None)
        if task is None:
            self._table.set_owner_entries(owner, {})
            if self._previous_table is not None and old is not None:
                self._drop_previous_backends(lambda address: address == old.firewall_info.address)
        else:
            self._tasks[task_id] = task
            if self.moved_members.services.get(task.firewall_info.address) != task.service:
                self.moved_members.forget(task.firewall_info.address)
            self._table.set_owner_entries(
                owner, build_isolation_entries(task.firewall_info, self._table)
            )
        self._changed_services |= {
            attached.service
            for attached in (old, task)
            if attached is not None and attached.host_ports
        }

    def set_view(self, view: FactView) -> None:
        """Replace the view of gossip; not written yet."""
        changed = view.changed_since(self._view.sequence) if self._view else None
        self._view = view
        self._changed_services |= (
            {*view.services(), *self._services} if changed is None else changed
        )

    def set_watched_addresses(self, watched: Mapping[str, bool]) -> None:
        """Watch connections to addresses, and drop those where it is True; not written yet."""
        entries = {NftEntry("watched", address): "" for address in watched}
        entries |= {
            NftEntry("held", address): "" for address, is_held in watched.items() if is_held
        }
        self._table.set_owner_entries(_WATCHED_OWNER, entries)

    def set_egress_sources(self, entries: NftEntries) -> None:
        """Replace the result of `build_egress_entries`; not written yet."""
        self._table.set_owner_entries(_EGRESS_OWNER, entries)

    def set_held_addresses(self, absent: Iterable[str], starting: Iterable[str]) -> None:
        """Replace the addresses of `NodeNetwork.hold_connections`; not written yet."""
        entries = {NftEntry("held", address): "" for address in absent}
        entries |= {NftEntry("starting", address): "" for address in starting}
        self._table.set_owner_entries(_HELD_OWNER, entries)

    def retry_port_claims(self) -> None:
        """Retry claiming ports that other programs were using; not written yet."""
        self._port_claims.bind_freed_ports()
        self._port_claims.scan_host_ports()
        self._changed_services |= self._port_errors_by_service.keys()

    def list_refused_claims(self) -> list[PortClaim]:
        """Return the ports that services lack; every write claims them again."""
        return [claim for claims in self._refused_claims.values() for claim in claims]

    def alive_peers(self, config: NetworkConfig) -> list[NetworkPeer]:
        """Return the other nodes that gossip reports as alive."""
        members = {peer: self._view.member(peer.node_id) for peer in config.peers if self._view}
        return [
            peer
            for peer, member in members.items()
            if peer.subnet and peer.node_id != config.node_id
            if member is not None and member.state is MemberState.ALIVE
        ]

    def list_ipv6_tasks(self) -> list[TaskFirewallInfo]:
        """Return this node's tasks that have an IPv6 address."""
        return [task.firewall_info for task in self._tasks.values() if task.firewall_info.address6]

    def list_ipv6_backends(
        self, claims: Iterable[PortClaim]
    ) -> dict[PortClaim, list[tuple[str, int]]]:
        """Return the IPv6 backends of the ports whose containers all have IPv6, on this node."""
        addresses6 = {task.address: task.address6 for task in self.list_ipv6_tasks()}
        found = {}
        for claim in claims if addresses6 else ():
            published = NodePort(claim.protocol, claim.host_ip, claim.port_number, 0)
            backends = list_port_backends(self._table, published)
            if backends and all(address in addresses6 for address, _ in backends):
                found[claim] = [(addresses6[address], port) for address, port in backends]
        return found

    def list_set_members(self, names: Iterable[str]) -> dict[str, set[str]]:
        """Return the addresses in some sets of the table, by name."""
        return self._table.list_set_members(names)

    def is_table_intact(self) -> bool:
        """Return whether the kernel's table is still what was last written.

        The previous daemon's table counts as intact until the first `write_changes`.
        """
        if self._kernel_table_may_differ:
            return False
        if not self._is_written:
            return self._firewall.table_exists()
        return self._firewall.is_table_intact()

    def rebuild_table(self) -> None:
        """Write the whole table.

        Raises:
            DrayError: It was not written; what was there stands.
        """
        self._recompute_changed_entries()
        self._kernel_table_may_differ = True
        self._firewall.rebuild_table(self._table)
        self._is_written, self._kernel_table_may_differ = True, False
        self._after_table_write()

    def write_changes(self) -> None:
        """Write the changes.

        Raises:
            DrayError: The table was not written; retry.
        """
        if self._kernel_table_may_differ or not self._is_written:
            self.rebuild_table()
            return
        self._recompute_changed_entries()
        self._kernel_table_may_differ = True
        self._firewall.update_table(self._table)
        self._kernel_table_may_differ = False
        self._after_table_write()

    def list_service_ports(
        self, ipv6_refusals: Mapping[str, tuple[PortRefusal, ...]]
    ) -> tuple[ServicePorts, ...]:
        """Return the ports in ingress mode as last computed, with the IPv6 proxy's refusals."""
        return tuple(
            ServicePorts(
                key,
                digest,
                self._port_errors_by_service.get(key, ())
                + ipv6_refusals.get(f"{key.project}/{key.service}", ()),
            )
            for key, digest in self._port_digests.items()
        )

    def problems(self) -> tuple[str, ...]:
        """Return a message for each current problem other than a refused port."""
        problems = [self._udp_error] if self._udp_error else []
        problems += [
            (
                f"{' and '.join(owners)} both publish {entry.key} on this node: only the first "
                "one gets it"
            )
            for entry, owners in sorted(self._table.conflicting_entries().items())
            if entry.set_name in ("pubs", "ats", "vips") and _PREVIOUS_TABLE_OWNER not in owners
        ]
        return tuple(problems)

    def _after_table_write(self) -> None:
        """Delete UDP flows to new ports. A failure is only reported: the table is written."""
        self._hairpins.enable_on_new_ports()
        self._udp_error = ""
        try:
            if self._new_udp_ports:
                if single := {ports[0] for ports in self._new_udp_ports if len(ports) == 1}:
                    self._firewall.delete_udp_conntrack_entries(single)
                if ranges := [ports for ports in self._new_udp_ports if len(ports) > 1]:
                    self._firewall.delete_unanswered_udp_flows(ranges)
                self._new_udp_ports.clear()
        except DrayError as error:
            self._udp_error = f"UDP flows to newly published ports cannot be redirected: {error}"

    def is_closing_connections_of(self, address: str) -> bool:
        """Return whether the next or the running scan closes the connections of an address."""
        return address in self._closer.ended

    def close_ended_connections(self) -> None:
        """Close the connections of removed endpoints; call it after a write that succeeded.

        No view may be applied meanwhile: an endpoint that returned would lose new connections.

        Raises:
            DrayError: Not all were closed; they stay due.
        """
        self._closer.close()

    def _recompute_changed_entries(self) -> None:
        """Recompute the entries of everything that changed since the last write."""
        networks = frozenset(
            n for task in self._tasks.values() for n in task.firewall_info.networks
        )
        if changed := networks ^ self._local_networks:
            self._local_networks = networks
            self._changed_services |= {
                key for key, service in self._services.items() if service.is_on_any(changed)
            }
        view = self._view
        if view is None:
            return
        self._recompute_services(view, self._changed_services)
        self._changed_services = set()
        # Others may have given the ports up.
        self._recompute_services(view, self._port_errors_by_service)
        while self._services_that_lost_ports:
            services, self._services_that_lost_ports = self._services_that_lost_ports, set()
            self._recompute_services(view, services)
        self._table.set_owner_entries(_MOVED_OWNER, self.moved_members.build_entries())
        kept = (
            f"{protocol} . {number}" for protocol, number in self._port_claims.list_host_ports()
        )
        self._table.set_owner_entries(
            _HOST_PORTS_OWNER, {NftEntry(HOST_PORTS_SET, key): "" for key in kept}
        )

    def _recompute_services(self, view: FactView, keys: Iterable[ServiceKey]) -> None:
        for key in sorted(keys):
            self._recompute_service(key, view)

    def _recompute_service(self, key: ServiceKey, view: FactView) -> None:
        name, facts = f"{key.project}/{key.service}", view.service_settings(key)
        table, networks = self._table, self._local_networks
        service = self._services[key] = self._services.get(key) or ServiceTable()
        by_node = view.endpoints_by_node(key)
        update = service.follow(by_node, facts.vip if facts else "", networks, table.layout)
        ports: tuple[NodePort, ...] = ()
        default_address = self.get_default_address(key.project)
        if facts is not None and facts.published:
            self._port_digests[key] = digest_ports(unpack_ports(facts.published))
        else:
            self._port_digests.pop(key, None)
        if facts is None:
            del self._services[key]
            table.set_owner_entries(f"service {name}", {})
            self._port_claims.release_all_except(name, ())
            self._port_errors_by_service.pop(key, None)
            self._refused_claims.pop(key, None)
        else:
            takes_over = any(port.takes_over for port in facts.published)
            wanted = ingress_mode_ports(facts, has_ipv6=self._has_ipv6)
            claimed = self._claim_ports(key, name, wanted, takes_over=takes_over)
            ports = tuple(bind_to_default(port, default_address) for port in claimed)
            self._recompute_backends(key, f"service {name}", facts, ports)
        if table.layout.has_return_path:
            entries = self._build_admission_entries(service, facts, default_address)
            table.set_owner_entries(f"{_ADMISSION_OWNER} {name}", entries)
        table.change_owner_entries(f"members {name}", update.memberships)
        table.set_owner_entries(
            f"statics {name}", build_network_membership_entries(facts, (), networks, table.layout)
        )
        if self._previous_table is None or any(node.endpoints for node in by_node.values()):
            needs_all = service.has_members or self.moved_members.is_following(key)
            views = service.list_views() if needs_all else service.list_changed_views()
            self.moved_members.update(key, views, networks)
        host_ports = self._ready_host_ports(key, service)
        table.set_owner_entries(f"host {name}", build_host_port_entries(host_ports))
        self._note_ended_connections(service, update)
        served = ports if table.has_entries(f"service {name}") else ()
        self._track_udp_ports(key, (*served, *(port for port, _ in host_ports)))

    def _build_admission_entries(
        self, service: ServiceTable, facts: ServiceFacts | None, default_address: str
    ) -> NftEntries:
        # All of them, because other nodes forward also those that this one could not claim.
        ports = ingress_mode_ports(facts, has_ipv6=True) if facts else ()
        if not (ports and self._table.layout.has_admission):
            return build_hint_entries(ports)
        addresses = (view.endpoint.address for view in service.list_node_views(self._node_id))
        local = [address for address in addresses if address and self._is_local_address(address)]
        return {
            **build_hint_entries(ports),
            **build_admission_entries(local, ports, is_bound=bool(default_address)),
        }

    def _note_ended_connections(self, service: ServiceTable, update: ServiceUpdate) -> None:
        closer = self._closer
        closer.silent.difference_update(update.no_longer_silent)
        closer.silent.update(update.newly_silent)
        closer.returned |= service.flow_addresses & set(update.no_longer_silent)
        closer.ended.update(update.ended_addresses, update.no_longer_silent)
        closer.ended -= service.flow_addresses & closer.ended  # they are back

    def _recompute_backends(
        self, key: ServiceKey, owner: str, facts: ServiceFacts, ports: tuple[NodePort, ...]
    ) -> None:
        service, layout = self._services[key], self._table.layout
        if self._previous_table is not None:
            entries = service.build_backends(facts, ports, layout)
            service.invalidate_backends()
            self._table.set_owner_entries(
                owner, self._merge_with_previous(key, facts, ports, entries)
            )
        elif (changes := service.patch_backends(facts, ports, layout)) is not None:
            self._table.change_owner_entries(owner, changes)
        else:
            self._table.set_owner_entries(owner, service.build_backends(facts, ports, layout))

    def _merge_with_previous(
        self, key: ServiceKey, facts: ServiceFacts, ports: Iterable[NodePort], entries: NftEntries
    ) -> NftEntries:
        """Return a service's entries while the previous table is served as well.

        There are none while no endpoint is ready: those of nodes that were not heard yet may be. Of
        this node's containers, the previous table keeps only those that the node publishes.
        """
        service = self._services[key]
        if self._view is not None and self._view.fact(
            FactKey(self._node_id, service_fact_name(key))
        ):
            local_addresses = {
                view.endpoint.address for view in service.list_node_views(self._node_id)
            }
            self._drop_previous_backends(
                lambda address: self._is_local_address(address) and address not in local_addresses,
                service_match_entries(facts, ports),
            )
        return entries if service.best_status is EndpointStatus.READY else {}

    def _ready_host_ports(
        self, key: ServiceKey, service: ServiceTable
    ) -> list[tuple[NodePort, str]]:
        """Return the ports in host mode of this node's ready tasks, with their addresses."""
        holders = {
            task_id: task
            for task_id, task in self._tasks.items()
            if task.host_ports and task.service == key
        }
        if not holders:
            return []
        ready = {
            view.endpoint.task_id
            for view in service.list_node_views(self._node_id)
            if classify_endpoint(view)[0] is EndpointStatus.READY
        }
        return [
            (
                bind_to_default(port, self.get_default_address(key.project)),
                task.firewall_info.address,
            )
            for task_id, task in holders.items()
            if task_id in ready
            for port in task.host_ports
        ]

    def _claim_ports(
        self, key: ServiceKey, name: str, ports: tuple[NodePort, ...], *, takes_over: bool
    ) -> tuple[NodePort, ...]:
        """Claim a service's ports; return those that were free, the others become problems."""
        claims = {
            port: PortClaim(port.protocol, port.host_ip, port.published_port, port.count)
            for port in ports
        }
        self._port_claims.release_all_except(name, claims.values())
        self._reclaim_ports_from_lost_services(key, name, claims.values())
        refusals = {
            port: self._port_claims.claim_port(claim, name, takes_over=takes_over)
            for port, claim in claims.items()
        }
        problems = tuple(
            PortRefusal(str(claims[port]), reason) for port, reason in refusals.items() if reason
        )
        if problems:
            self._port_errors_by_service[key] = problems
            self._refused_claims[key] = [claims[port] for port in claims if refusals[port]]
        else:
            self._refused_claims.pop(key, None)
            self._port_errors_by_service.pop(key, None)
        return tuple(port for port, reason in refusals.items() if not reason)

    def _reclaim_ports_from_lost_services(
        self, key: ServiceKey, name: str, claims: Iterable[PortClaim]
    ) -> None:
        """Take ports from services that run only on dead nodes, which gossip keeps for an hour."""
        for holder in {self._port_claims.get_owner(claim) for claim in claims} - {"", name}:
            other = ServiceKey(*holder.split("/", 1))
            if self._has_only_lost_endpoints(other) and not self._has_only_lost_endpoints(key):
                self._port_claims.release_all_except(holder, ())
                self._services_that_lost_ports.add(other)

    def _has_only_lost_endpoints(self, key: ServiceKey) -> bool:
        assert self._view is not None
        views = self._view.endpoints(key)
        return bool(views) and all(
            classify_endpoint(view)[0] >= EndpointStatus.ON_DEAD_NODE for view in views
        )

    def _track_udp_ports(self, key: ServiceKey, served: Iterable[NodePort]) -> None:
        """Record which UDP ports are new."""
        ports = frozenset(
            range(port.published_port, port.published_port + port.count)
            for port in served
            if port.protocol == "udp"
        )
        self._new_udp_ports |= ports - self._udp_ports_by_service.pop(key, frozenset())
        if ports:
            self._udp_ports_by_service[key] = ports


def _build_peer_entries(peer: NetworkPeer, layout: AddressLayout) -> dict[NftEntry, str]:
    gateway = gateway_address_of(peer.subnet)
    entries = {NftEntry("peers", peer.address): "", NftEntry("gateways", gateway): ""}
    if peer.has_return_path:
        entries[NftEntry(RETURNING_PEERS_SET, peer.subnet.partition("/")[0])] = ""
    if layout.has_return_path:
        zone = str(derive_zone(peer.subnet, layout.range_cidr))
        entries[NftEntry(ZONES_MAP, plan.derive_tunnel_mac(peer.subnet))] = zone
        entries[NftEntry(GATEWAYS_MAP, zone)] = gateway
    return entries
