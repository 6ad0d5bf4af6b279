"""Models the IP addresses and host ports of this node's tasks, and their on-disk format."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import astuple, dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final

from dray.model import ServiceKey, SlotKey
from dray.names import TaskId
from dray.node.network.core.ipam import (
    AddressPool,
    adopt_container_address,
    empty_pool,
    quarantine_task_address,
)
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.core.table.load_balancing import NodePort

_FILE_FORMAT_VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class AttachedTask:
    """A task that is attached to the cluster network.

    Attributes:
        service: Its service; the names are empty if it is unknown.
        firewall_info: Its data in the nftables table.
        host_ports: Its host-mode published ports.
    """

    service: ServiceKey
    firewall_info: TaskFirewallInfo
    host_ports: tuple[NodePort, ...] = ()


@dataclass(frozen=True, slots=True)
class Attachments:
    """All attached tasks of this node, and the pool of their addresses."""

    address_pool: AddressPool
    tasks: Mapping[TaskId, AttachedTask] = field(default_factory=lambda: MappingProxyType({}))


def adopt_address(attachments: Attachments, task_id: TaskId, address: str) -> Attachments:
    """Return the state in which a task has the address that the engine reports for its container.

    A task that the file does not have is on no Compose network until it is attached again.
    """
    pool = adopt_container_address(attachments.address_pool, task_id, address)
    saved_task = attachments.tasks.get(task_id)
    is_known = saved_task is not None and saved_task.firewall_info.address == address
    if pool is attachments.address_pool and (
        is_known or pool.addresses_by_task.get(task_id) != address
    ):
        return attachments
    tasks = {
        other: task
        for other, task in attachments.tasks.items()
        if task.firewall_info.address != address or other == task_id
    }
    known = tasks.get(task_id)
    if known is None or known.firewall_info.address != address:
        firewall_info = TaskFirewallInfo(
            address, derive_mac_address(address), (), allows_egress=True
        )
        tasks[task_id] = AttachedTask(ServiceKey("", ""), firewall_info)
    return Attachments(pool, tasks)


def release_address(attachments: Attachments, task_id: TaskId, now_unix_s: float) -> Attachments:
    """Return the state without a task; its address is released."""
    tasks = {other: task for other, task in attachments.tasks.items() if other != task_id}
    return replace(
        attachments,
        address_pool=quarantine_task_address(attachments.address_pool, task_id, now_unix_s),
        tasks=tasks,
    )


def serialize_attachments(attachments: Attachments) -> bytes:
    """Serialise the attachments as the content of addresses.json."""
    tasks = {
        task_id: {
            "project": task.service.project,
            "service": task.service.service,
            "address": task.firewall_info.address,
            **({"address6": task.firewall_info.address6} if task.firewall_info.address6 else {}),
            "mac_address": task.firewall_info.mac_address,
            "networks": list(task.firewall_info.networks),
            "may_leave": task.firewall_info.allows_egress,
            "ports": [
                [p.protocol, p.host_ip, p.published_port, p.target_port]
                for p in task.host_ports
                if p.count == 1
            ],
            "ranges": [astuple(port) for port in task.host_ports if port.count > 1],
        }
        for task_id, task in attachments.tasks.items()
    }
    pool = attachments.address_pool
    content = {
        "format": _FILE_FORMAT_VERSION,
        "subnet": pool.subnet,
        "held": dict(pool.addresses_by_task),
        "resting": dict(pool.quarantined_since_unix_s),
        "last": pool.last_allocated_address,
        "reserved": [
            [slot.project, slot.service, slot.slot, address]
            for slot, address in pool.reserved.items()
        ],
        "tasks": tasks,
    }
    return json.dumps(content, sort_keys=True, indent=1).encode()


def parse_attachments(data: bytes | None, subnet: str) -> Attachments:
    """Parse addresses.json for a subnet.

    A damaged file, or one of another subnet, counts as none: running containers are adopted with
    the addresses that the engine reports.
    """
    empty = Attachments(empty_pool(subnet))
    try:
        content = json.loads(data or b"{}")
        if (
            content.get("format") != _FILE_FORMAT_VERSION
            or content["subnet"] != empty.address_pool.subnet
        ):
            return empty
        pool = AddressPool(
            subnet=str(content["subnet"]),
            addresses_by_task={TaskId(str(k)): str(v) for k, v in content["held"].items()},
            quarantined_since_unix_s={str(k): float(v) for k, v in content["resting"].items()},
            last_allocated_address=str(content["last"]),
            reserved={
                SlotKey(str(project), str(service), int(slot)): str(address)
                for project, service, slot, address in content.get("reserved", ())
            },
        )
        tasks = {TaskId(str(k)): _parse_task(v) for k, v in content["tasks"].items()}
    except ValueError, KeyError, TypeError, AttributeError:
        return empty
    return Attachments(pool, tasks)


def _parse_task(content: Mapping[str, Any]) -> AttachedTask:
    return AttachedTask(
        ServiceKey(str(content["project"]), str(content["service"])),
        TaskFirewallInfo(
            str(content["address"]),
            str(content["mac_address"]),
            tuple(str(network) for network in content["networks"]),
            bool(content["may_leave"]),
            str(content.get("address6", "")),
        ),
        tuple(
            NodePort(str(protocol), str(host_ip), *map(int, numbers))
            for protocol, host_ip, *numbers in (*content["ports"], *content.get("ranges", ()))
        ),
    )
