"""Predicts the risks of a cluster: what the loss of each node and each zone would take down."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from dray.addresses import is_public_address
from dray.cluster.entry import has_web_port
from dray.cluster.ingress import PROXY, is_public
from dray.cluster.mesh import is_mesh_address, parse_address_label
from dray.model import NodeCondition, PublishMode, ServiceModeKind
from dray.names import NodeId
from dray.scheduler.features.risks.core.effects import (
    ASSUMPTION,
    NAMES_SHOWN_MAX,
    OUTAGE,
    SEVERITIES,
    UNKNOWN,
    describe_loss,
)
from dray.scheduler.features.risks.core.facts import list_host_names, map_nodes_by_address
from dray.scheduler.features.risks.core.image_copies import describe_missing_copies
from dray.scheduler.features.risks.core.losses import Baseline, plan_loss
from dray.scheduler.features.risks.core.rehearsal import Steps
from dray.scheduler.planning.reconcile.data.member_sets import has_replicating_peers
from dray.scheduler.state.core.entry import list_managed_names
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ProjectNodes, Risk
from dray.views.text import join_truncated

_ENTRY_FIX: Final = (
    "let the name follow the nodes: dray ingress dns add, or dray ingress address add"
)


def list_failure_domains(snapshot: Snapshot) -> dict[str, frozenset[NodeId]]:
    """Return each node, and each zone that is neither one node nor the whole cluster, by name."""
    zones: defaultdict[str, set[NodeId]] = defaultdict(set)
    for node_id, record in snapshot.nodes.items():
        zones[record.zone].add(node_id)
    return {record.name: frozenset({node_id}) for node_id, record in snapshot.nodes.items()} | {
        f"zone {zone}": frozenset(nodes)
        for zone, nodes in zones.items()
        if zone and 1 < len(nodes) < len(snapshot.nodes)
    }


def predict_risks(base: Baseline) -> Steps[list[Risk]]:
    """Return the risks of losing each of the baseline's domains, worst first."""
    risks = [*_describe_unknown_state(base), *_describe_own_proxies(base)]
    for risk in _describe_host_names(base):
        risks.append(risk)
        yield
    for name, nodes in base.domains.items():
        loss = yield from plan_loss(base, name, nodes)
        risks += describe_missing_copies(base, loss)
        for effect in describe_loss(base, loss):
            risks += [effect] if effect else []
            yield
    return sorted(dict.fromkeys(risks), key=lambda r: (SEVERITIES.index(r.severity), r.if_lost))


def list_project_nodes(base: Baseline) -> list[ProjectNodes]:
    """Return the nodes on which each project has all serving replicas of some service."""
    snapshot, names = base.snapshot, defaultdict[str, set[str]](set)
    for key, record in snapshot.services.items():
        nodes = set[NodeId]().union(*base.serving.get(key, {}).values())
        mode = record.spec.mode
        if len(nodes) != 1 or mode.kind is not ServiceModeKind.REPLICATED:
            continue
        if mode.replicas > 1 or not has_replicating_peers(snapshot, key):
            names[key.project].update(map(base.context.node_name, nodes))
    found = (ProjectNodes(project, tuple(sorted(own))) for project, own in names.items())
    return sorted(found, key=lambda item: (-len(item.nodes), item.project))


def _describe_unknown_state(base: Baseline) -> Iterator[Risk]:
    context = base.context
    silent = sorted(
        record.name
        for node_id, record in base.snapshot.nodes.items()
        if not context.is_down(node_id)
        and (
            (node := context.node_observation(node_id)) is None
            or node.condition is not NodeCondition.READY
            or node.is_catching_up
            or node.unreadable_report_error
            or node.engine_unresponsive_since_unix_s
            or node_id in context.corrupt_records.assignment_revision_by_node
        )
    )
    if silent:
        effect = f"the state of {join_truncated(silent, NAMES_SHOWN_MAX)} is unknown"
        yield Risk("", UNKNOWN, "state", effect, "dray node ls")
    if not base.facts.managers.is_known:
        effect = "the managers' quorum is unknown: an etcd member is on no connected node"
        yield Risk("", UNKNOWN, "quorum", effect, "dray status")
    for project in context.corrupt_records.corrupt_key_by_project:
        effect = f"{project}: one of its records cannot be read"
        yield Risk("", UNKNOWN, "state", effect, "dray status", project)


def _describe_own_proxies(base: Baseline) -> Iterator[Risk]:
    """Yield the projects on port 80 or 443, whose names dray does not know."""
    # A single server has no alternative, and the check of a drain has only one domain too.
    if base.snapshot.entry_decision is not None or len(base.domains) < 2:
        return
    for key, record in base.snapshot.services.items():
        is_site = any(has_web_port(record.spec.ports, mode) for mode in PublishMode)
        if is_site and key != PROXY and not record.spec.is_stopped:
            effect = f"{key.project}: its site's name leads to several nodes"
            yield Risk("", ASSUMPTION, "host-name", effect, _ENTRY_FIX, key.project)


def _list_floating_nodes(base: Baseline, addresses: set[str]) -> set[NodeId]:
    """Return the nodes that have one of these floating addresses, or could take it."""
    return {
        node_id
        for node_id, node in base.context.observed.nodes.items()
        if node.floating
        and addresses & {*node.floating.held_addresses, *node.floating.standby_addresses}
    }


def _describe_host_names(base: Baseline) -> Iterator[Risk]:
    """Yield the names that lead to no proxy after a loss, and those that cannot be checked."""
    by_address = map_nodes_by_address(base.context.observed)
    for node_id, record in base.snapshot.nodes.items():
        by_address |= dict.fromkeys(parse_address_label(record), node_id)
    public = {
        node_id
        for address, node_id in by_address.items()
        if is_public_address(address) and not is_mesh_address(address)
    }
    settings, managed = base.snapshot.entry, list_managed_names(base.snapshot)
    floating = {item.address for item in settings.floating_addresses} if settings else set()
    proxies = set[NodeId]().union(*base.serving[PROXY].values())
    # A name stays with its last node even after a drain has stopped that proxy.
    eligible = proxies | set(filter(base.context.is_drained, base.snapshot.nodes))
    for project, host in list_host_names(base.snapshot) if PROXY in base.snapshot.services else ():
        addresses = base.facts.addresses.get(host)
        # Nodes advertise IPv4 addresses, and not every client has IPv6.
        targets = {by_address.get(address) for address in addresses or () if ":" not in address}
        nodes = set(filter(None, targets))
        fix = _ENTRY_FIX
        proxy_fix = "run a proxy on another node: dray ingress enable"
        if host in managed:
            nodes = (eligible & public) or proxies
            fix = proxy_fix if nodes >= proxies else "give another node a public-address label"
        elif used := floating.intersection(addresses or ()):
            nodes = (eligible & _list_floating_nodes(base, used)) or proxies
            fix = (
                proxy_fix
                if nodes >= proxies
                else "install keepalived on another node of its network"
            )
        elif not nodes or None in targets:
            nodes, fix = proxies, proxy_fix
            if addresses is None and is_public(host):
                effect = f"{project}: the leader could not look up {host}"
                yield Risk("", UNKNOWN, "host-name", effect, "check the leader's DNS", project)
            else:
                why = "its address is not a node's" if addresses else "the leader cannot resolve it"
                effect = f"{project}: {host} leads to several nodes; {why}"
                yield Risk("", ASSUMPTION, "host-name", effect, "check its DNS records", project)
        working = nodes & proxies
        for name, lost in base.domains.items():
            if working <= lost and not nodes.isdisjoint(lost):
                effect = f"{project}: {host} is unreachable: it leads to no other node with a proxy"
                yield Risk(name, OUTAGE, "host-name", effect, fix, project)
