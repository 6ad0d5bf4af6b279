"""Defines service discovery endpoints, in a module that DNS can import without the full model."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model.keys import Epoch, SlotKey
from dray.model.task import Health
from dray.names import TaskId


@dataclass(frozen=True, slots=True)
class EndpointPort:
    """A port that an endpoint listens on.

    Number, protocol ("tcp", "udp"), and the name for SRV records or empty.
    """

    number: int
    protocol: str = "tcp"
    name: str = ""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The network address and health of a running task, published through gossip.

    Attributes:
        slot: The task's slot.
        task_id: The task.
        epoch: The term of the leader that placed the task. Of a slot's endpoints, only the one with
            the highest (epoch, task id) is served.
        address: IPv4 address; empty without one.
        address6: IPv6 address; empty without one.
        health: The task's health check status.
        draining: Still running, takes no new connections.
        ports: The task's ports.
        networks: Full names of the Compose networks that it is on, sorted.
        aliases: (network, alias) pairs, sorted. Those without a network are internal to DNS.
        share: Percent of the service's traffic for all endpoints with a share together; None: it is
            one of those that get the rest.
    """

    slot: SlotKey
    task_id: TaskId
    epoch: Epoch
    address: str = ""
    address6: str = ""
    health: Health = Health.NONE
    draining: bool = False
    ports: tuple[EndpointPort, ...] = ()
    networks: tuple[str, ...] = ()
    aliases: tuple[tuple[str, str], ...] = ()
    share: int | None = None
