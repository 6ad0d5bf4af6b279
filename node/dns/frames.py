"""Frames the messages between the daemon and the DNS server process as length-prefixed pickles.

They travel over a private socket pair, and both ends run the same version because the daemon starts
the process. Data that may cross versions goes through `handover`, as JSON.
"""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import io
import operator
import pickle
import struct
from collections.abc import Callable
from typing import Any, Final

from dray.model import Endpoint, EndpointPort, EndpointView, Epoch, ServiceKey, SlotKey

FRAME_BYTES_MAX: Final = 64 * 2**20  # of one message; some services of thousands of endpoints
_LENGTH_PREFIX: Final = struct.Struct("!I")


class Kind(enum.StrEnum):
    """The type of a message."""

    CONFIG = "config"
    """To the server, first: its configuration, and the path of resolv.conf."""
    SERVICES = "services"
    """To the server: the changes of some services."""
    MEMBERS = "members"
    """To the server: all members as they are now."""
    CLIENTS = "clients"
    """To the server: the client at each address."""
    START = "start"
    """To the server: it knows enough to answer."""
    EXPLAIN = "explain"
    """To the server: a number, and the query to explain."""
    READY = "ready"
    """From the server: it answers; its process id."""
    STATUS = "status"
    """From the server: its counts, its faults by their subject, and the upstream servers."""
    EXPLAINED = "explained"
    """From the server: the number, and the explanation or the error."""


def _make_reducer(kind: type) -> Callable[[Any], tuple[type, tuple[object, ...]]]:
    """Return a pickle reducer that encodes a dataclass as a constructor call."""
    fields_of = operator.attrgetter(*(field.name for field in dataclasses.fields(kind)))
    return lambda value: (kind, fields_of(value))


_PICKLE_REDUCERS: Final[dict[type, Callable[[Any], tuple[type, tuple[object, ...]]]]] = {
    kind: _make_reducer(kind)
    for kind in (EndpointView, Endpoint, EndpointPort, SlotKey, ServiceKey, Epoch)
}
"""Most messages consist of these types; the reducers cut pickling time to a quarter."""


def encode_frame(kind: Kind, *arguments: object) -> bytes:
    """Return a message as it is sent."""
    written = io.BytesIO()
    pickler = pickle.Pickler(written, pickle.HIGHEST_PROTOCOL)
    pickler.dispatch_table = _PICKLE_REDUCERS
    pickler.dump((kind, *arguments))
    data = written.getvalue()
    assert len(data) <= FRAME_BYTES_MAX, f"a message of {len(data)} bytes"
    return _LENGTH_PREFIX.pack(len(data)) + data


async def read_frame(reader: asyncio.StreamReader) -> tuple[Any, ...] | None:
    """Return the kind and arguments of the next message, or None at EOF."""
    try:
        (size,) = _LENGTH_PREFIX.unpack(await reader.readexactly(_LENGTH_PREFIX.size))
        data = await reader.readexactly(size)
    except asyncio.IncompleteReadError, ConnectionError:
        return None
    message: tuple[Any, ...] = pickle.loads(data)  # noqa: S301 - from our own other process
    return message
