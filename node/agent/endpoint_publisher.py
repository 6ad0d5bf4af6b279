"""Publishes the changes of this node's endpoints through gossip."""

from __future__ import annotations

from collections.abc import Iterable

from dray.model import ServiceFacts, ServiceKey
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.held_connections import StandIn, add_stand_ins
from dray.node.agent.core.published_endpoints import (
    build_service_facts,
    group_member_tasks,
    list_zone_preferences,
)
from dray.node.agent.core.stopped_services import withdraw_stopped_ports
from dray.node.agent.core.task import TaskState
from dray.node.gossip.core.facts.packing import preference_fact_name
from dray.node.interfaces import Discovery, NodeNetwork
from dray.templates.swarm import PlaceholderValues


class EndpointPublisher:
    """Remembers what the node has published."""

    def __init__(
        self, discovery: Discovery, network: NodeNetwork, address: str, node: PlaceholderValues
    ) -> None:
        self._discovery = discovery
        self._network = network
        self._address = address
        self._node = node
        self._zone_preferences: set[ServiceKey] = set()
        self._facts: dict[ServiceKey, ServiceFacts] = {}
        self._assigned: AssignedTasks | None = None
        self._inputs: object = None
        self.errors: dict[TaskId, str] = {}
        """Why the endpoints of these tasks are not published as they are."""

    def publish(
        self,
        assigned: AssignedTasks,
        states: tuple[TaskState, ...],
        serving: tuple[TaskState, ...],
        departed: Iterable[AttemptSpec],
        stand_ins: tuple[StandIn, ...] = (),
    ) -> None:
        """Reserve the addresses of members, and publish; `serving` are tasks as peers see them."""
        reserved = self._network.reserve_addresses(group_member_tasks(assigned, states))
        stopped_ids = {state.task_id for state in states if state.is_stopped_by_user}
        inputs = (serving, reserved, stand_ins, stopped_ids)
        if assigned is self._assigned and inputs == self._inputs:
            return
        self._assigned, self._inputs = assigned, inputs
        # After a reboot, the network may not have loaded its addresses yet.
        addresses = {state.slot: state.address for state in states} | dict(reserved)
        facts = build_service_facts(
            assigned, serving, self._address, departed, self._node, addresses
        )
        facts = add_stand_ins(withdraw_stopped_ports(facts, assigned, stopped_ids), stand_ins)
        preferences = list_zone_preferences(assigned)
        for service in sorted(preferences ^ self._zone_preferences):
            value = b"1" if service in preferences else None
            self._discovery.publish_fact(preference_fact_name(service), value)
        self._zone_preferences = preferences
        for service in self._facts.keys() - facts.keys():
            self._discovery.publish_service(service, None)
            del self._facts[service]
        self.errors = {}
        for service, fact in facts.items():
            if (published := self._facts.get(service)) == fact:
                continue
            if error := self._discovery.publish_service(service, fact):
                unpublished = set(fact.endpoints).difference(
                    published.endpoints if published else ()
                )
                self.errors |= {endpoint.task_id: error for endpoint in unpublished}
            else:
                self._facts[service] = fact
