"""Computes the service endpoints that this node publishes through gossip."""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.docker_sockets import reaches_docker
from dray.model import (
    AttemptState,
    Endpoint,
    EndpointPort,
    Epoch,
    Health,
    NetworkMode,
    ProjectParts,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
    TaskAssignment,
    TaskSpecEntry,
)
from dray.names import TaskId, job_of_run
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.task import TaskState
from dray.node.core.gossiped_ports import pack_ports
from dray.node.core.member_marks import is_member, make_member_alias, make_placeholder
from dray.node.dns.core.hostnames import (
    HOSTNAME_NETWORK,
    NO_SERVICE_NAME,
    TENANT_ALIAS,
    insert_wildcards,
    normalize_hostname,
)
from dray.node.dns.core.names import service_short_names
from dray.node.dns.core.zone import DnsClient, Replica
from dray.templates.swarm import PlaceholderValues, expand_placeholders, has_placeholders

_EXPOSE_PATTERN: Final = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?")
_PORTS_PER_ENDPOINT_MAX: Final = 64  # ports of one endpoint that are published
_PORT_MAX: Final = 65_535
_SERVING_STATES: Final = (AttemptState.RUNNING, AttemptState.STOPPING)
_UNKNOWN_NODE: Final = PlaceholderValues("", "")
_HOSTNAME_CACHE_SIZE: Final = 1_024  # more than a node has tasks
_SHORT_ID_LENGTH: Final = 12  # Docker's default host name
QUICK_RESTART_MAX_S: Final = 1.0  # a TCP client retransmits its SYN after this time
CONSECUTIVE_FAILURES_MAX: Final = 3  # consecutive ones, after which the endpoint is no longer kept


def describe_node(node_id: str, name: str, architecture: str) -> PlaceholderValues:
    """Return the placeholder values that all tasks of a node share."""
    return PlaceholderValues("", "", node_id=node_id, node_name=name, architecture=architecture)


def build_service_facts(
    assigned: AssignedTasks,
    states: Iterable[TaskState],
    node_address: str,
    departed: Iterable[AttemptSpec] = (),
    node: PlaceholderValues = _UNKNOWN_NODE,
    member_addresses: Mapping[SlotKey, str] | None = None,
) -> Mapping[ServiceKey, ServiceFacts]:
    """Return what the node publishes, by service, for all services that it has a task of.

    Args:
        node_address: Address of containers with `network_mode: host`.
        departed: Tasks that are no longer assigned, and drain; peers keep their connections.
        node: The values of `.Node` in host names.
        member_addresses: The addresses that members without a container will have.
    """
    by_id = {state.task_id: state for state in states}
    entries: dict[ServiceKey, TaskSpecEntry] = {}
    endpoints: defaultdict[ServiceKey, list[Endpoint]] = defaultdict(list)
    for task in assigned.assignment.tasks:
        entry = assigned.get_spec_entry(task)
        newest = entries.get(entry.service)
        if newest is None or newest.service_revision < entry.service_revision:
            entries[entry.service] = entry
        state = by_id.get(task.task_id)
        if state is not None and (has_endpoint(state) or is_restarting_soon(state)):
            parts = assigned.get_project_parts(task.slot.project)
            endpoints[entry.service].append(
                build_endpoint(task, entry, parts, state, node_address, node)
            )
    for work in departed:
        state = by_id.get(work.task.task_id)
        if state is not None and has_endpoint(state):
            entry, parts = work.spec_entry, work.project_parts
            endpoints[entry.service].append(
                build_endpoint(work.task, entry, parts, state, node_address, node)
            )
            # It claims no VIP, port or address: they may belong to another service by now.
            template = replace(entry.template, networks=())
            entries.setdefault(
                entry.service, TaskSpecEntry(entry.service, ServiceRevision(0), template)
            )
    for task in sorted(assigned.assignment.tasks, key=lambda task: task.stop):
        service = task.slot.service_key
        if service in assigned.member_services and all(
            endpoint.slot != task.slot for endpoint in endpoints[service]
        ):
            address = (member_addresses or {}).get(task.slot, "")
            if placeholder := _build_placeholder(assigned, task, address, node):
                endpoints[service].append(placeholder)
    return {
        service: ServiceFacts(
            entry.service_revision,
            vip=_find_service_vip(assigned.get_project_parts(service.project), service.service),
            published=pack_ports(entry.ports),
            affinity=entry.client_ip_affinity,
            endpoints=tuple(
                sorted(endpoints[service], key=lambda endpoint: (endpoint.slot, endpoint.task_id))
            ),
            static=_list_static_addresses(entry, assigned.get_project_parts(service.project)),
        )
        for service, entry in entries.items()
    }


def _build_placeholder(
    assigned: AssignedTasks, task: TaskAssignment, address: str, node: PlaceholderValues
) -> Endpoint | None:
    entry, parts = assigned.get_spec_entry(task), assigned.get_project_parts(task.slot.project)
    state = TaskState(task.task_id, task.slot, address=address)
    endpoint = build_endpoint(task, entry, parts, state, "", node)
    if task.stop:  # a successor on another node takes precedence
        endpoint = replace(endpoint, epoch=Epoch(0, 0))
    return make_placeholder(endpoint) if is_member(endpoint) else None


def group_member_tasks(
    assigned: AssignedTasks, states: Iterable[TaskState]
) -> Mapping[SlotKey, list[TaskId]]:
    """Return the node's tasks of each member, those that are to run first."""
    tasks: dict[SlotKey, list[TaskId]] = {}
    members = (state for state in states if state.slot.service_key in assigned.member_services)
    for state in sorted(members, key=lambda state: not state.is_wanted):
        tasks.setdefault(state.slot, []).append(state.task_id)
    return tasks


def list_zone_preferences(assigned: AssignedTasks) -> set[ServiceKey]:
    """Return the node's services whose newest revision prefers the caller's zone."""
    entries = sorted(
        map(assigned.get_spec_entry, assigned.assignment.tasks),
        key=lambda entry: entry.service_revision,
    )
    newest = {entry.service: entry for entry in entries}
    return {service for service, entry in newest.items() if entry.prefer_same_zone}


def has_endpoint(state: TaskState) -> bool:
    """Return whether a task has an endpoint to publish."""
    return state.state in _SERVING_STATES and bool(state.container_id)


def is_restarting_soon(state: TaskState) -> bool:
    """Return whether a task's container has exited and is about to start again.

    It has the same address, so a client that finds no other endpoint can wait for it instead of
    being refused.
    """
    if (
        not state.address
        or not state.is_wanted
        or state.tries
        or state.failures > CONSECUTIVE_FAILURES_MAX
    ):
        return False
    if state.is_scaled_to_zero:
        return True
    if state.has_attempt_ended:
        return 0.0 < state.next_attempt_unix_s <= state.since_unix_s + QUICK_RESTART_MAX_S
    has_run = state.attempt > 1 or state.earlier_start_unix_s > 0
    return has_run and state.state < AttemptState.RUNNING and not state.reason


def list_dns_clients(
    assigned: AssignedTasks, states: Iterable[TaskState]
) -> Mapping[str, DnsClient]:
    """Return the node's DNS clients by address, before their endpoints are published."""
    clients: dict[str, DnsClient] = {}
    # The same for all replicas.
    by_revision: dict[tuple[ServiceKey, ServiceRevision], DnsClient] = {}
    for state in states:
        task = assigned.tasks.get(state.task_id)
        if task is None or not state.address or state.has_attempt_ended:
            continue
        revision_key = (task.slot.service_key, task.service_revision)
        client = by_revision.get(revision_key) or _build_dns_client(assigned, task)
        by_revision[revision_key] = client
        addresses = tuple(filter(None, (state.address, state.address6)))
        client = replace(
            client,
            has_ipv6=bool(state.address6),
            replica=Replica(task.slot.slot, addresses),
            sees_starting_peers=state.health is Health.NONE,
        )
        clients.update(dict.fromkeys(addresses, client))
    return clients


def _build_dns_client(assigned: AssignedTasks, task: TaskAssignment) -> DnsClient:
    project, template = task.slot.project, assigned.get_spec_entry(task).template
    specs = assigned.get_project_parts(project).networks
    names = {network.key: network.name for network in specs}
    networks = frozenset(
        names.get(attachment.network, attachment.network) for attachment in template.networks
    )
    links = sorted((link.alias, ServiceKey(project, link.service)) for link in template.links)
    aliases = [alias for attachment in template.networks for alias in attachment.aliases]
    is_unnamed = {item.use_service_name_alias for item in template.networks} == {False}
    service_names = () if is_unnamed else service_short_names(task.slot.service)
    own_names = frozenset(service_names).union(
        name.lower() for name in (*aliases, template.container_name) if name
    )
    return DnsClient(
        project,
        networks,
        tuple(links),
        has_servers=bool(template.container.dns),
        is_internal=bool(networks) and networks <= {spec.name for spec in specs if spec.internal},
        service=task.slot.service,
        own_names=own_names.difference(alias.lower() for alias, _ in links),
    )


def _list_static_addresses(
    entry: TaskSpecEntry, parts: ProjectParts
) -> tuple[tuple[str, str], ...]:
    names = {network.key: network.name for network in parts.networks}
    addresses = {
        (names.get(attachment.network, attachment.network), attachment.ipv4_address)
        for attachment in entry.template.networks
        if attachment.ipv4_address
    }
    return tuple(sorted(addresses))


def _find_service_vip(parts: ProjectParts, service: str) -> str:
    return next(
        (address.vip for address in parts.service_addresses if address.service == service), ""
    )


def build_endpoint(
    task: TaskAssignment,
    entry: TaskSpecEntry,
    parts: ProjectParts,
    state: TaskState,
    node_address: str,
    node: PlaceholderValues = _UNKNOWN_NODE,
) -> Endpoint:
    """Return a task's endpoint: draining while it stops, and starting while it restarts."""
    template = entry.template
    names = {network.key: network.name for network in parts.networks}
    attached = [
        (names.get(attachment.network, attachment.network), attachment)
        for attachment in template.networks
    ]
    container_names = [template.container_name] if template.container_name else []
    aliases = {
        (network, alias)
        for network, attachment in attached
        for alias in (*attachment.aliases, *container_names)
    }
    aliases.update(
        (network, NO_SERVICE_NAME)
        for network, attachment in attached
        if attachment.use_service_name_alias is False
    )
    if attached and (hostname := _format_hostname_alias(task, entry, parts, state, node)):
        aliases.add((HOSTNAME_NETWORK, hostname))
    if entry.confinement is not None:
        aliases.add(TENANT_ALIAS)
    # A sleeping container does not respond to its neighbours' ARP requests, so it needs the VIP.
    if template.network_mode is NetworkMode.CLUSTER and not entry.sleeps:
        aliases.update(
            make_member_alias(is_only_replica=member.replicas == 1)
            for member in parts.member_services
            if member.service == task.slot.service
        )
    is_host = template.network_mode is NetworkMode.HOST
    return Endpoint(
        task.slot,
        task.task_id,
        task.epoch,
        address=node_address if is_host else state.address,
        # IPv6 bypasses the VIP, which these two depend on: such services get no AAAA records.
        address6="" if entry.sleeps or entry.client_ip_affinity else state.address6,
        health=state.ports.apply_to_endpoint(state.health)
        if has_endpoint(state)
        else Health.STARTING,
        draining=state.state is AttemptState.STOPPING,
        ports=_list_endpoint_ports(entry),
        networks=tuple(sorted({network for network, _ in attached})),
        aliases=tuple(sorted(aliases)),
        share=next(
            (
                traffic_share.percent
                for traffic_share in parts.traffic_shares
                if traffic_share.service == task.slot.service
                and traffic_share.service_revision == task.service_revision
            ),
            None,
        ),
    )


def _format_hostname_alias(
    task: TaskAssignment,
    entry: TaskSpecEntry,
    parts: ProjectParts,
    state: TaskState,
    node: PlaceholderValues,
) -> str:
    """Return the host name to publish; empty for `web-1`, which peers derive from the slot."""
    container, slot = entry.template.container, task.slot
    if not container.hostname:
        if reaches_docker(container):
            return state.container_id[:_SHORT_ID_LENGTH]
        return parts.get_imported_hostname(slot.service, slot.slot)
    if entry.is_job and job_of_run(slot.service):  # a run must not get its service's traffic
        return ""
    if not has_placeholders(container.hostname):
        return normalize_hostname(container.hostname)
    values = replace(
        node,
        project=slot.project,
        service=slot.service,
        labels=entry.labels,
        slot=0 if entry.is_global else slot.slot,
        task_id=task.task_id,
    )
    return insert_wildcards(_expand_hostname(container.hostname, values), slot.slot, task.task_id)


@functools.lru_cache(_HOSTNAME_CACHE_SIZE)
def _expand_hostname(template: str, values: PlaceholderValues) -> str:
    hostname = expand_placeholders(template, values.root_value)
    return normalize_hostname(hostname) if isinstance(hostname, str) else ""


def _list_endpoint_ports(entry: TaskSpecEntry) -> tuple[EndpointPort, ...]:
    """Return the ports that the Compose file publishes or exposes."""
    ports: dict[tuple[int, str], EndpointPort] = {}
    for port in entry.ports:
        protocol = port.protocol.name.lower()
        known = ports.get((port.target, protocol))
        if known is None or (port.name and not known.name):
            ports[(port.target, protocol)] = EndpointPort(port.target, protocol, port.name)
    for text in entry.template.expose:
        match = _EXPOSE_PATTERN.fullmatch(text)
        if match is None:
            continue
        first, last, protocol = int(match[1]), int(match[2] or match[1]), match[3] or "tcp"
        for number in range(first, min(last, first + _PORTS_PER_ENDPOINT_MAX, _PORT_MAX) + 1):
            ports.setdefault((number, protocol), EndpointPort(number, protocol))
    named_first = sorted(ports, key=lambda key: (not ports[key].name, key))  # they have SRV records
    return tuple(ports[key] for key in sorted(named_first[:_PORTS_PER_ENDPOINT_MAX]))
