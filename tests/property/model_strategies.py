"""Hypothesis strategies for the values of the model."""

from __future__ import annotations

import dataclasses
import enum
import functools
import typing
from types import NoneType, UnionType

from google.protobuf.descriptor import FieldDescriptor
from hypothesis import strategies as st

from dray import model, views
from dray.convert import CONVERTED
from dray.convert.codec import VIEW_DESCRIPTORS
from dray.names import ClusterId, NodeId, RequestId, SchedulerId, TaskId, id_text

IDS = {ClusterId, NodeId, RequestId, SchedulerId, TaskId}
# Pairs that may repeat a key: everything else of that type is a map.
PAIRS = {(model.ContainerSpec, "extra_hosts"), (model.Endpoint, "aliases")}
TEXT = st.text(max_size=8)
CLASSES: dict[str, type[object]] = {name: getattr(model, name) for name in CONVERTED}


@functools.cache
def values_of(name: str) -> st.SearchStrategy[object]:
    """Return a strategy of instances of a class, made from its type hints alone.

    Of the model, or of the views that are stored as well.
    """
    cls: typing.Any = CLASSES.get(name) or getattr(views, name)
    hints = typing.get_type_hints(cls)
    protos = (CONVERTED.get(name) or VIEW_DESCRIPTORS[name]).fields_by_name
    fields = {
        field.name: _field(cls, hints[field.name], protos[field.name])
        for field in dataclasses.fields(cls)
    }
    return st.builds(cls, **fields)


def _field(cls: type, hint: typing.Any, proto: FieldDescriptor) -> st.SearchStrategy[object]:
    if typing.get_origin(hint) in (UnionType, typing.Union):
        (inner,) = (part for part in typing.get_args(hint) if part is not NoneType)
        return st.none() | _field(cls, inner, proto)
    if typing.get_origin(hint) is tuple:
        item = typing.get_args(hint)[0]
        if typing.get_origin(item) is not tuple:
            return st.lists(_item(item, proto), max_size=2).map(tuple)
        if (cls, proto.name) in PAIRS:
            return st.lists(st.tuples(TEXT, TEXT), max_size=3).map(tuple)
        return st.dictionaries(TEXT, TEXT, max_size=3).map(
            lambda found: tuple(sorted(found.items()))
        )
    return _item(hint, proto)


def _item(hint: typing.Any, proto: FieldDescriptor) -> st.SearchStrategy[object]:
    if hint in IDS:
        return st.binary(min_size=16, max_size=16).map(id_text)
    hint = getattr(hint, "__supertype__", hint)
    if dataclasses.is_dataclass(hint):
        return values_of(typing.cast("type", hint).__name__)
    if issubclass(hint, enum.Enum):
        return st.sampled_from(hint)
    bound = 2**31 if proto.type == FieldDescriptor.TYPE_INT32 else 2**63
    scalars: dict[object, st.SearchStrategy[object]] = {
        str: TEXT,
        bool: st.booleans(),
        bytes: st.binary(max_size=8),
        float: st.floats(allow_nan=False, allow_infinity=False),
        int: st.integers(-bound, bound - 1) | st.integers(-2, 2),
    }
    return scalars[hint]
