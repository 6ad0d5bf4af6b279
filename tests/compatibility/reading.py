"""What a release reads in what was stored, as plain values that can be kept and compared."""

from __future__ import annotations

import base64
import dataclasses
import enum
from collections.abc import Iterator, Mapping
from typing import Any

from dray.model import StoreRevision
from dray.node.agent.disk import disk_format as stored
from dray.node.runtime.docker.core.answers import container_from_inspect
from dray.scheduler.store.core.codec import decode
from dray.scheduler.store.interface import Item

__all__ = ["changed", "plain", "read"]

_FILES = {
    "identity.json": stored.unpack_identity,
    "config.json": stored.unpack_config,
    "network.json": stored.unpack_network,
    "assignment.json": stored.unpack_assignment,
    "tasks.json": stored.unpack_tasks,
}


def read(kept: Mapping[str, Any]) -> dict[str, Any]:
    """Return what everything in a `stored.json` says, by where it was."""
    found: dict[str, Any] = {}
    for key64, value64 in kept["store"]:
        key = base64.b64decode(key64).decode()
        item = Item(key, base64.b64decode(value64), StoreRevision(5), StoreRevision(2))
        decoded = decode(item)
        found[key] = None if decoded is None else plain(decoded[1])
    for index, node in enumerate(kept["nodes"], start=1):
        for name, text in node["files"].items():
            if name in _FILES:
                found[f"host{index}/{name}"] = plain(_FILES[name](text.encode()))
        for number, answer in enumerate(node["containers"], start=1):
            found[f"host{index}/container{number}"] = plain(container_from_inspect(answer))
    return found


def plain(value: Any) -> Any:
    """Return a value of the model as JSON has it."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = dataclasses.fields(value)
        return {each.name: plain(getattr(value, each.name)) for each in fields}
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(each) for key, each in value.items()}
    if isinstance(value, tuple | list | frozenset | set):
        return [plain(each) for each in value]
    return value


def changed(then: Any, now: Any, at: str) -> Iterator[str]:
    """Yield what is read otherwise now than then; what is new beside it does not count."""
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            yield from changed(value, now.get(name, "nothing"), f"{at}.{name}")
    elif isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        for number, (one, other) in enumerate(zip(then, now, strict=True)):
            yield from changed(one, other, f"{at}[{number}]")
    elif then != now:
        yield f"{at} was {then!r} and is {now!r}"
