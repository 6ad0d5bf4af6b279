"""Encodes and decodes stored values.

Assignments have a format of their own (`assignments`); everything else is protobuf, so that stored
values follow the wire's rules of compatibility (proto/README.md).

A value that cannot be read is never ignored, see `DamagedValue`: readers report its key and treat
it as something that exists and is unknown.
"""

from __future__ import annotations

from typing import Any, ClassVar, Final, Protocol, TypeAlias

from dray.convert import from_bytes, register, to_bytes
from dray.errors import InvalidRequest
from dray.model import Assignment
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.assignments import DamagedValue, pack_assignment, unpack_assignment
from dray.scheduler.store.core.keys import ParsedKey, parse_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.web_records import WebRecord, swap_closed_host
from dray.scheduler.store.interface import Item
from dray.scheduler.store.v1 import records_pb2

register(records_pb2.DESCRIPTOR)

READ_FORMAT_VERSION: Final = 1  # of `SchedulerRecord.reads`


class _Record(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


StoredValue: TypeAlias = _Record | str
"""An instance of the `record_class` of a `KeyKind`."""


def encode(value: StoredValue) -> bytes:
    """Return the stored form of a value.

    Raises:
        InvalidRequest: A field cannot be encoded: a number out of range, a malformed id.
    """
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, Assignment):
        return pack_assignment(value)
    if isinstance(value, WebRecord):
        return to_bytes(swap_closed_host(value))
    return to_bytes(value)


def decode(item: Item) -> tuple[ParsedKey, StoredValue] | None:
    """Return the parsed key and the value of an item; None for a key of a newer version.

    Raises:
        DamagedValue: The value cannot be read; the message names the key.
    """
    key = parse_key(item.key)
    return None if key is None else (key, decode_as(item, key.kind.record_class))


def decode_as[StoredT](item: Item, cls: type[StoredT]) -> StoredT:
    """Return the value of an item.

    Args:
        item: An item of a key whose values are of that class.

    Raises:
        DamagedValue: The value cannot be read; the message names the key.
    """
    value: object
    try:
        if cls is str:
            value = item.value.decode()
        elif cls is Assignment:
            value = unpack_assignment(item.value, item.mod_revision)
        elif cls is VolumePin:
            value = legacy.remove_marker_lease(from_bytes(item.value, VolumePin))
        elif cls is WebRecord:
            value = swap_closed_host(from_bytes(item.value, WebRecord))
        else:
            value = from_bytes(item.value, cls)
    except (DamagedValue, InvalidRequest, UnicodeDecodeError) as error:
        raise DamagedValue(
            f"the value of {item.key} (revision {item.mod_revision}) cannot be read: {error}",
            hint="it was damaged, or written by a newer version of dray; nothing was changed",
            context={"key": item.key},
        ) from error
    assert isinstance(value, cls), type(value)
    return value
