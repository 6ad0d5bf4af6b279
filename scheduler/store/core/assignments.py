"""Encodes a node's task assignment in a compact binary format for the store, and decodes it.

Protobuf is not used, because the largest cluster has two million tasks. Each name is stored once,
and numbers and ids are columns that one `struct` call reads. A task takes 30 bytes and about 2 µs
either way, against 70 bytes and 15 µs.

Form 1, little-endian:

    u8 form · cluster id · node id · u32 generation · u64 create revision · u16 services
    then for each service, sorted:
        u16 length · project · u16 length · service · u16 tasks · u16 variants
        u64 service revision · u32 generation · u64 create revision · u8 stop    for each variant
        u32 slot                                                                 for each task
        task id                                                                  for each task
        u16 variant                                     for each task, if there are several variants

Form 2, used when some of the tasks have devices, is followed by
    u16 tasks
        u32 number of the task, from 0 · u8 devices · u16 length · id of a device       for each

`stop` is 2 for a stop that needs a successor.

Ids are in their text form (26 bytes of ASCII): ten bytes more than their bits, and no conversion.
What tasks run is not included: it is stored once, by service revision. The assignment's mod
revision is that of the key.
"""

from __future__ import annotations

import functools
import re
import struct
import sys
from dataclasses import replace
from functools import lru_cache
from itertools import groupby, pairwise, starmap
from operator import attrgetter
from typing import Final

from dray.errors import DrayError, ErrorCode
from dray.model import (
    Assignment,
    Epoch,
    ServiceRevision,
    SlotKey,
    StoreRevision,
    TaskAssignment,
)
from dray.names import ID_LENGTH, ClusterId, NodeId, TaskId

TASKS_PER_SERVICE_MAX: Final = 65_535  # tasks of one service on one node; a node has 508 addresses
_FORMAT_V1: Final = 1
_FORMAT_WITH_DEVICES: Final = 2
_STOP_NEEDS_SUCCESSOR: Final = 2
_KNOWN_FORMAT_BYTES: Final = (bytes([_FORMAT_V1]), bytes([_FORMAT_WITH_DEVICES]))
_ASSIGNMENT_HEADER: Final = struct.Struct(f"<B{ID_LENGTH}s{ID_LENGTH}sIQH")
_LENGTH_PREFIX: Final = struct.Struct("<H")
_TASK_AND_VARIANT_COUNTS: Final = struct.Struct("<HH")
_TASK_VARIANT_STRUCT: Final = struct.Struct("<QIQB")
_DEVICE_LIST_HEADER: Final = struct.Struct("<IB")
_CONCATENATED_IDS_PATTERN = re.compile(r"(?:[a-z2-7]{25}[aeimquy4])*", re.ASCII)


class DamagedValue(DrayError):
    """A stored value cannot be read. Nothing was changed.

    It is never ignored: a missing assignment would look like one that was never made, and its tasks
    would be started again elsewhere.
    """

    code = ErrorCode.DATA_LOSS


_get_service_names: Final = attrgetter("slot.project", "slot.service")  # faster than `service_key`


def pack_assignment(assignment: Assignment) -> bytes:
    """Return the stored form of an assignment, without its mod revision and specs.

    Args:
        assignment: Its tasks are sorted by slot, then task id.
    """
    tasks = assignment.tasks
    groups = [(key, list(group)) for key, group in groupby(tasks, _get_service_names)]
    assert all(one[0] < other[0] for one, other in pairwise(groups)), "tasks not sorted"
    devices = b"".join(
        [_pack_devices(number, task) for number, task in enumerate(tasks) if task.gpu_ids]
    )
    head = _ASSIGNMENT_HEADER.pack(
        _FORMAT_WITH_DEVICES if devices else _FORMAT_V1,
        assignment.cluster_id.encode(),
        assignment.node_id.encode(),
        assignment.epoch.generation,
        assignment.epoch.create_revision,
        len(groups),
    )
    parts = [head, *starmap(_pack_service, groups)]
    if devices:
        parts += [_LENGTH_PREFIX.pack(sum(bool(task.gpu_ids) for task in tasks)), devices]
    return b"".join(parts)


def unpack_assignment(data: bytes, mod_revision: StoreRevision) -> Assignment:
    """Return the assignment that is stored as these bytes.

    Args:
        data: The value of the key.

    Raises:
        DamagedValue: The bytes are malformed, or from a newer version of dray.
    """
    if data[:1] not in _KNOWN_FORMAT_BYTES:
        raise DamagedValue(
            f"an assignment of {len(data)} bytes has an unknown format",
            hint="this version of dray cannot read it; upgrade this scheduler",
        )
    try:
        _, cluster_id, node_id, generation, create_revision, services = (
            _ASSIGNMENT_HEADER.unpack_from(data)
        )
        ids = _unpack_ids(cluster_id + node_id, 2)
        offset = _ASSIGNMENT_HEADER.size
        tasks: list[TaskAssignment] = []
        for _ in range(services):
            offset, group = _unpack_service(data, offset)
            tasks += group
        if data[0] == _FORMAT_WITH_DEVICES:
            offset, devices = _unpack_devices(data, offset)
            for number, gpu_ids in devices.items():
                tasks[number] = replace(tasks[number], gpu_ids=gpu_ids)
    except (struct.error, ValueError, IndexError) as error:
        raise DamagedValue(f"{len(data)} bytes that are not an assignment: {error}") from error
    if offset != len(data):
        raise DamagedValue(
            f"an assignment of {offset} bytes is followed by {len(data) - offset} others"
        )
    return Assignment(
        ClusterId(ids[0]),
        NodeId(ids[1]),
        _intern_epoch(generation, create_revision),
        mod_revision,
        tuple(tasks),
    )


@lru_cache(maxsize=16_384)
def _pack_service_head(key: tuple[str, str], task_count: int, variant_count: int) -> bytes:
    names = b"".join(_LENGTH_PREFIX.pack(len(name)) + name for name in map(str.encode, key))
    return names + _TASK_AND_VARIANT_COUNTS.pack(task_count, variant_count)


def _pack_variant(task: TaskAssignment) -> bytes:
    epoch, stop = task.epoch, _STOP_NEEDS_SUCCESSOR if task.needs_successor else task.stop
    return _TASK_VARIANT_STRUCT.pack(
        task.service_revision, epoch.generation, epoch.create_revision, stop
    )


def _pack_service(key: tuple[str, str], tasks: list[TaskAssignment]) -> bytes:
    """Encode the tasks of one service."""
    count = len(tasks)
    if count == 1:  # the usual case, since replicas are spread
        (task,) = tasks
        head = _pack_service_head(key, 1, 1) + _pack_variant(task)
        return head + struct.pack("<I", task.slot.slot) + task.task_id.encode("ascii")
    assert count <= TASKS_PER_SERVICE_MAX, f"{count} tasks of {key}"
    variants: dict[bytes, int] = {}
    columns = [variants.setdefault(variant, len(variants)) for variant in map(_pack_variant, tasks)]
    parts = [
        _pack_service_head(key, count, len(variants)),
        *variants,
        struct.pack(f"<{count}I", *[task.slot.slot for task in tasks]),
        "".join([task.task_id for task in tasks]).encode("ascii"),
    ]
    if len(variants) > 1:
        parts.append(struct.pack(f"<{count}H", *columns))
    return b"".join(parts)


def _unpack_service(data: bytes, offset: int) -> tuple[int, list[TaskAssignment]]:
    """Decode the tasks of one service; return the next offset and the tasks."""
    offset, project = _unpack_name(data, offset)
    offset, service = _unpack_name(data, offset)
    count, n_variants = _TASK_AND_VARIANT_COUNTS.unpack_from(data, offset)
    offset += _TASK_AND_VARIANT_COUNTS.size
    variants = []
    for _ in range(n_variants):
        revision, generation, create_revision, stop = _TASK_VARIANT_STRUCT.unpack_from(data, offset)
        epoch, needs_successor = (
            _intern_epoch(generation, create_revision),
            stop == _STOP_NEEDS_SUCCESSOR,
        )
        variants.append((ServiceRevision(revision), epoch, stop != 0, (), needs_successor))
        offset += _TASK_VARIANT_STRUCT.size
    slots = struct.unpack_from(f"<{count}I", data, offset)
    offset += 4 * count
    ids = _unpack_ids(data[offset : offset + ID_LENGTH * count], count)
    offset += ID_LENGTH * count
    if n_variants == 1:
        task_variants = variants * count
    else:
        task_variants = [
            variants[number] for number in struct.unpack_from(f"<{count}H", data, offset)
        ]
        offset += 2 * count
    return offset, [
        TaskAssignment(TaskId(task_id), SlotKey(project, service, slot), *variant)
        for task_id, slot, variant in zip(ids, slots, task_variants, strict=True)
    ]


def _pack_devices(number: int, task: TaskAssignment) -> bytes:
    """Return the bytes of a task's devices."""
    parts = [_DEVICE_LIST_HEADER.pack(number, len(task.gpu_ids))]
    for device_id in task.gpu_ids:
        text = device_id.encode()
        parts += [_LENGTH_PREFIX.pack(len(text)), text]
    return b"".join(parts)


def _unpack_devices(data: bytes, offset: int) -> tuple[int, dict[int, tuple[str, ...]]]:
    """Return the next offset, and the devices of each task by its index."""
    (count,) = _LENGTH_PREFIX.unpack_from(data, offset)
    offset += _LENGTH_PREFIX.size
    by_task: dict[int, tuple[str, ...]] = {}
    for _ in range(count):
        number, n_devices = _DEVICE_LIST_HEADER.unpack_from(data, offset)
        offset += _DEVICE_LIST_HEADER.size
        devices = []
        for _ in range(n_devices):
            offset, device_id = _unpack_name(data, offset)
            devices.append(device_id)
        by_task[number] = tuple(devices)
    return offset, by_task


def _unpack_name(data: bytes, offset: int) -> tuple[int, str]:
    """Return the next offset and an interned name."""
    (length,) = _LENGTH_PREFIX.unpack_from(data, offset)
    offset += _LENGTH_PREFIX.size
    if offset + length > len(data):
        raise ValueError("a name is cut off")
    return offset + length, sys.intern(data[offset : offset + length].decode())


def _unpack_ids(raw: bytes, count: int) -> list[str]:
    text = raw.decode("ascii")
    if len(text) != ID_LENGTH * count or _CONCATENATED_IDS_PATTERN.fullmatch(text) is None:
        raise ValueError("an id is malformed")
    return [text[start : start + ID_LENGTH] for start in range(0, len(text), ID_LENGTH)]


@functools.lru_cache(maxsize=1_024)
def _intern_epoch(generation: int, create_revision: int) -> Epoch:
    """Return an epoch: one object for all tasks that were placed in it."""
    return Epoch(generation, create_revision)
