"""Encodes and decodes the files in the node's data directory.

They are JSON with a format number. Values of `dray.model` are protobuf in base64 inside, so that
protobuf's compatibility rules apply to them. An unknown format is refused.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import dataclasses
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from dray.addresses import HostPort
from dray.cluster.node_messages import ProjectNetwork
from dray.convert.codec import from_bytes, to_bytes
from dray.errors import DrayError, FailedPrecondition
from dray.model import (
    Assignment,
    AttemptState,
    ClusterRecord,
    Epoch,
    GossipKey,
    Health,
    MeshPeer,
    NetworkEncryption,
    NodeRecord,
    ProjectParts,
    SlotKey,
    TaskPorts,
)
from dray.names import ClusterId, NodeId, TaskId
from dray.node import older_data
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.core.port_check import NO_CHECK, PortCheck, PortStatus
from dray.node.agent.core.stop_gate import StopCause
from dray.node.agent.core.task import TaskState
from dray.node.interfaces import NetworkConfig, NetworkPeer

FORMAT_VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class StoredTasks:
    """The stored tasks.

    Attributes:
        orphans: The tasks that the cluster lost by a restore.
        boot_id: The kernel's boot id when the file was written; another one now means a reboot.
    """

    states: tuple[TaskState, ...] = ()
    orphans: tuple[TaskId, ...] = ()
    boot_id: str = ""


def pack_identity(identity: Identity) -> bytes:
    """Encode the node's identity."""
    epoch = identity.epoch
    return _dump_versioned_json(
        node_id=identity.node_id,
        life=identity.life,
        cluster_id=identity.cluster_id,
        epoch=None if epoch is None else [epoch.generation, epoch.create_revision],
    )


def unpack_identity(data: bytes) -> Identity:
    """Decode the node's identity.

    Raises:
        FailedPrecondition: The data is malformed, or of a newer version.
    """
    with _decode_versioned_json(data, "the node's identity") as fields:
        epoch = fields["epoch"]
        cluster_id = fields["cluster_id"]
        return Identity(
            NodeId(str(fields["node_id"])),
            int(fields["life"]),
            None if cluster_id is None else ClusterId(str(cluster_id)),
            None if epoch is None else Epoch(int(epoch[0]), int(epoch[1])),
        )


def pack_config(config: NodeConfig) -> bytes:
    """Encode the node's configuration, which contains the keys of gossip."""
    return _dump_versioned_json(
        cluster=_pack_value(config.cluster),
        record=_pack_value(config.record),
        keyring=[_pack_value(key) for key in config.keyring],
        gossip_seeds=[[at.host, at.port] for at in config.gossip_seeds],
        schedulers=[[at.host, at.port] for at in config.schedulers],
        removed_nodes=list(config.removed_nodes),
        mesh_peers=[_pack_value(peer) for peer in config.mesh_peers],
        networks=[dataclasses.astuple(network) for network in config.networks],
    )


def unpack_config(data: bytes) -> NodeConfig:
    """Decode the node's configuration.

    Raises:
        FailedPrecondition: The data is malformed, or of a newer version.
    """
    with _decode_versioned_json(data, "the node's configuration") as stored:
        fields = older_data.complete_config(stored)
        return NodeConfig(
            _unpack_value(fields["cluster"], ClusterRecord),
            _unpack_value(fields["record"], NodeRecord),
            tuple(_unpack_value(key, GossipKey) for key in fields["keyring"]),
            tuple(HostPort(str(host), int(port)) for host, port in fields["gossip_seeds"]),
            tuple(HostPort(str(host), int(port)) for host, port in fields["schedulers"]),
            tuple(NodeId(str(node_id)) for node_id in fields["removed_nodes"]),
            tuple(_unpack_value(peer, MeshPeer) for peer in fields["mesh_peers"]),
            tuple(
                ProjectNetwork(str(name), bool(internal), str(project), str(key))
                for name, internal, project, key in fields["networks"]
            ),
        )


def pack_network(config: NetworkConfig) -> bytes:
    """Encode the node's network configuration."""
    fields = dataclasses.asdict(dataclasses.replace(config, encryption=None))
    del fields["encryption"]
    for peer in fields["peers"]:
        del peer["has_return_path"]  # it has a file of its own
    if config.encryption is not None:
        fields["encryption"] = _pack_value(config.encryption)
    return _dump_versioned_json(**fields)


def unpack_network(data: bytes) -> NetworkConfig:
    """Decode the node's network configuration.

    Raises:
        FailedPrecondition: The data is malformed, or of a newer version.
    """
    with _decode_versioned_json(data, "the network's configuration") as stored:
        fields = older_data.complete_network(stored)
        del fields["format"]
        for owner in (fields, *fields["peers"]):
            owner["public_keys"] = tuple(map(tuple, owner["public_keys"]))
        if "encryption" in fields:
            fields["encryption"] = _unpack_value(fields["encryption"], NetworkEncryption)
        for peer in fields["peers"]:
            peer["hosts"] = tuple(peer["hosts"])
        peers = tuple(NetworkPeer(**peer) for peer in fields.pop("peers"))
        closed_ports = tuple(int(port) for port in fields.pop("closed_ports"))
        return NetworkConfig(**fields, peers=peers, closed_ports=closed_ports)


def pack_assignment(assigned: AssignedTasks) -> bytes:
    """Encode the assigned tasks."""
    return _dump_versioned_json(
        assignment=_pack_value(assigned.assignment),
        projects=[_pack_value(parts) for parts in assigned.projects.values()],
    )


def unpack_assignment(data: bytes) -> AssignedTasks:
    """Decode the assigned tasks.

    Raises:
        FailedPrecondition: The data is malformed, or of a newer version.
    """
    with _decode_versioned_json(data, "the node's assignment") as fields:
        parts = [_unpack_value(text, ProjectParts) for text in fields["projects"]]
        return AssignedTasks(
            _unpack_value(fields["assignment"], Assignment),
            {project_parts.project: project_parts for project_parts in parts},
        )


def pack_task(state: TaskState) -> str:
    """Encode the state of one task, as a part for `pack_tasks`."""
    return json.dumps(_task_to_fields(state), separators=_JSON_SEPARATORS)


def pack_tasks(packed: Iterable[str], orphans: Iterable[TaskId], boot_id: str) -> bytes:
    """Encode all tasks.

    Args:
        packed: The tasks, each encoded by `pack_task`: few of them change between two writes.
        orphans: Which of them are orphans.
    """
    rest = _dump_versioned_json(orphans=sorted(orphans), boot_id=boot_id).decode()
    return f'{rest[:-1]},"states":[{",".join(packed)}]}}'.encode()


def unpack_tasks(data: bytes) -> StoredTasks:
    """Decode all tasks.

    Raises:
        FailedPrecondition: The data is malformed, or of a newer version.
    """
    with _decode_versioned_json(data, "the node's tasks") as fields:
        return StoredTasks(
            tuple(_task_from_fields(older_data.complete_task(task)) for task in fields["states"]),
            tuple(TaskId(str(task_id)) for task_id in fields["orphans"]),
            str(fields["boot_id"]),
        )


_JSON_NATIVE_FIELDS: Final = (
    "is_wanted", "container_id", "address", "address6", "exit_code", "reason",
    "since_unix_s", "started_unix_s", "image_digest", "failures", "next_attempt_unix_s",
)  # fmt: skip
"""Fields that JSON takes as they are. Monotonic times are left out: they are void after a boot."""


def _task_to_fields(state: TaskState) -> dict[str, Any]:
    slot, cause = state.slot, state.stop_cause
    return {
        **{name: getattr(state, name) for name in _JSON_NATIVE_FIELDS},
        "task_id": state.task_id,
        "attempt": state.container_number,  # as in the container's labels
        "number_offset": state.number_offset,
        "earlier_start_unix_s": state.earlier_start_unix_s,
        "log_starts_unix_s": list(state.log_starts_unix_s),
        "has_run_well": state.has_run_well,
        "was_healthy": state.was_healthy,
        "is_kept": state.is_kept,
        "is_stopped_by_user": state.is_stopped_by_user,
        "slot": [slot.project, slot.service, slot.slot],
        "state": state.state.name,
        "stop_cause": None if cause is None else cause.name,
        "health": state.health.name,
        "ends_unix_s": list(state.ends_unix_s),
        "is_timed": state.deadline_at_s is not None,
        "remark": state.remark,
        "restarts_total": state.restarts_total,
        "oom_kills_total": state.oom_kills_total,
        "short_runs_s": list(state.short_runs_s),
        "service_revision": state.service_revision,
        "interruption": state.interruption,
        **({} if state.ports == NO_CHECK else {"ports": _port_check_to_fields(state.ports)}),
    }


def _port_check_to_fields(check: PortCheck) -> dict[str, Any]:
    return {
        "status": check.status.name,
        "reason": check.reason,
        "report": None if check.report is None else _pack_value(check.report),
        "has_served": check.has_served,
        "has_stood_by": check.has_stood_by,
    }


def _port_check_from_fields(fields: Mapping[str, Any]) -> PortCheck:
    report = None if fields["report"] is None else _unpack_value(fields["report"], TaskPorts)
    status = PortStatus[fields["status"]]
    has_served, has_stood_by = bool(fields["has_served"]), bool(fields["has_stood_by"])
    return PortCheck(status, str(fields["reason"]), report, has_served, has_stood_by)


def _task_from_fields(fields: Mapping[str, Any]) -> TaskState:
    project, service, number = fields["slot"]
    cause, number_offset = fields["stop_cause"], int(fields["number_offset"])
    previous_unix_s, latest_unix_s = map(float, fields["log_starts_unix_s"])
    base = TaskState(
        TaskId(str(fields["task_id"])),
        SlotKey(str(project), str(service), int(number)),
        attempt=int(fields["attempt"]) - number_offset,
        state=AttemptState[fields["state"]],
        stop_cause=None if cause is None else StopCause[cause],
        health=Health[fields["health"]],
        ends_unix_s=tuple(float(at) for at in fields["ends_unix_s"]),
        deadline_at_s=0.0 if fields["is_timed"] else None,
        remark=str(fields["remark"]),
        restarts_total=int(fields["restarts_total"]),
        oom_kills_total=int(fields["oom_kills_total"]),
        short_runs_s=tuple(float(ran_s) for ran_s in fields["short_runs_s"]),
        service_revision=int(fields["service_revision"]),
        interruption=str(fields["interruption"]),
        ports=_port_check_from_fields(fields["ports"]) if "ports" in fields else NO_CHECK,
        number_offset=number_offset,
        earlier_start_unix_s=float(fields["earlier_start_unix_s"]),
        log_starts_unix_s=(previous_unix_s, latest_unix_s),
        has_run_well=bool(fields["has_run_well"]),
        was_healthy=bool(fields["was_healthy"]),
        is_kept=bool(fields["is_kept"]),
        is_stopped_by_user=bool(fields["is_stopped_by_user"]),
    )
    return replace(base, **{name: fields[name] for name in _JSON_NATIVE_FIELDS})


_JSON_SEPARATORS: Final = (",", ":")
_DECODE_ERRORS: Final = (KeyError, ValueError, TypeError, IndexError, binascii.Error, DrayError)


def _dump_versioned_json(**fields: Any) -> bytes:
    return json.dumps({"format": FORMAT_VERSION, **fields}, separators=_JSON_SEPARATORS).encode()


@contextlib.contextmanager
def _decode_versioned_json(data: bytes, what: str) -> Iterator[dict[str, Any]]:
    """Yield a file's fields; a failure to decode them in the block counts as corruption."""
    try:
        fields = json.loads(data)
    except ValueError as error:
        raise _make_corruption_error(what, error) from error
    if not isinstance(fields, dict) or fields["format"] != FORMAT_VERSION:
        raise FailedPrecondition(
            f"{what} on the disk does not have format {FORMAT_VERSION}",
            hint="run the version of dray that wrote it, or a later one",
        )
    try:
        yield fields
    except _DECODE_ERRORS as error:
        raise _make_corruption_error(what, error) from error


def _make_corruption_error(what: str, error: Exception) -> FailedPrecondition:
    return FailedPrecondition(
        f"{what} on the disk cannot be read: {error}",
        hint="restore the node's data directory, or remove it to join as a new node",
    )


def _pack_value(value: object) -> str:
    return base64.b64encode(to_bytes(value)).decode("ascii")


def _unpack_value[Value](text: Any, cls: type[Value]) -> Value:
    return from_bytes(base64.b64decode(text, validate=True), cls)
