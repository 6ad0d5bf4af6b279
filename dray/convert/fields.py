"""Converts single field values between model and protobuf.

A `FieldConverter` is a pair of functions: `encode` turns a model value into a message constructor
argument, `decode` turns a message value into a model value. Both raise `ConversionError` for a
value that cannot be converted; callers add the field path.
"""

from __future__ import annotations

import enum
import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from dray.errors import InvalidRequest
from dray.names import ID_BYTES, id_bytes, id_text

LIST_ITEMS_MAX: Final = 10_000  # items of one list: above every documented limit of the contract
ID_CACHE_SIZE: Final = 1_024  # cached id conversions: task and node ids repeat within a message

_INT_BITS: Final = {FieldDescriptor.TYPE_INT32: 32, FieldDescriptor.TYPE_INT64: 64}


class ConversionError(Exception):
    """A value cannot be converted.

    Attributes:
        reason: What is wrong with it, to follow the field's path.
        path: The field path, innermost first: field names and "[index]".
    """

    def __init__(self, text: str, *path: str) -> None:
        """Record the problem; callers extend the path as the exception propagates."""
        super().__init__(text)
        self.reason = text
        self.path: list[str] = list(path)


@dataclass(frozen=True, slots=True)
class FieldConverter:
    """The converter of one field type.

    Attributes:
        encode: Model value to constructor argument.
        decode: Message value to model value.
        proto_type: Type that the protobuf field must have.
    """

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    proto_type: int


def make_int_converter(proto_type: int) -> FieldConverter:
    """Return the converter of integers that fit into the given protobuf type."""
    assert proto_type in _INT_BITS, proto_type
    bits = _INT_BITS[proto_type]
    low, high = -(2 ** (bits - 1)), 2 ** (bits - 1) - 1

    def encode(value: int) -> int:
        if not low <= value <= high:
            raise ConversionError(f"{value} does not fit into {bits} bits")
        return value

    return FieldConverter(encode, int, proto_type)


def make_enum_converter(members: type[enum.Enum]) -> FieldConverter:
    """Return the converter of an enumeration; the model's values are the numbers on the wire."""
    by_number = {member.value: member for member in members}

    def encode(value: enum.Enum) -> int:
        return int(value.value)

    def decode(number: int) -> enum.Enum:
        if number not in by_number:
            raise ConversionError(f"{number} is not known to this version of dray")
        return by_number[number]

    return FieldConverter(encode, decode, FieldDescriptor.TYPE_ENUM)


def make_list_converter(item: FieldConverter) -> FieldConverter:
    """Return the converter of a tuple of items of one type."""

    def convert_each(convert: Callable[[Any], Any], values: Any) -> list[Any]:
        _check_length(values)
        converted: list[Any] = []
        try:
            for value in values:
                converted.append(convert(value))  # noqa: PERF401 - its length is the index of a problem
        except ConversionError as problem:
            problem.path.append(f"[{len(converted)}]")
            raise
        return converted

    def encode(values: Any) -> list[Any]:
        return convert_each(item.encode, values)

    def decode(values: Any) -> tuple[Any, ...]:
        return tuple(convert_each(item.decode, values))

    return FieldConverter(encode, decode, item.proto_type)


def _encode_text(text: str) -> str:
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ConversionError(
                "contains an unpaired surrogate, which is not valid Unicode"
            ) from None
    return text


def _encode_float(number: float) -> float:
    if not math.isfinite(number):
        raise ConversionError(f"{number} is not a finite number")
    return float(number)


@functools.lru_cache(maxsize=ID_CACHE_SIZE)
def _encode_id(text: str) -> bytes:
    try:
        return id_bytes(text)
    except InvalidRequest as error:
        raise ConversionError(error.message) from None


@functools.lru_cache(maxsize=ID_CACHE_SIZE)
def _decode_id(raw: bytes) -> str:
    if len(raw) != ID_BYTES:
        raise ConversionError(f"an id has {ID_BYTES} bytes, this one has {len(raw)}")
    return id_text(raw)


def _encode_pairs(pairs: tuple[tuple[str, str], ...]) -> list[dict[str, str]]:
    _check_length(pairs)
    return [{"key": _encode_text(key), "value": _encode_text(value)} for key, value in pairs]


def _decode_pairs(pairs: Any) -> tuple[tuple[str, str], ...]:
    _check_length(pairs)
    return tuple((pair.key, pair.value) for pair in pairs)


def _decode_map(pairs: Any) -> tuple[tuple[str, str], ...]:
    values = sorted(_decode_pairs(pairs))
    for (key, _), (next_key, _) in pairwise(values):
        if key == next_key:
            raise ConversionError(f"the key {key[:100]!r} occurs twice")
    return tuple(values)


def _encode_string_list(items: tuple[str, ...]) -> dict[str, list[str]]:
    return {"items": make_list_converter(STRING).encode(items)}


def _decode_string_list(message: Any) -> tuple[str, ...]:
    _check_length(message.items)
    return tuple(message.items)


def _check_length(values: Any) -> None:
    if len(values) > LIST_ITEMS_MAX:
        raise ConversionError(f"has {len(values)} items; the limit is {LIST_ITEMS_MAX}")


STRING: Final = FieldConverter(_encode_text, str, FieldDescriptor.TYPE_STRING)
BOOL: Final = FieldConverter(bool, bool, FieldDescriptor.TYPE_BOOL)
BYTES: Final = FieldConverter(bytes, bytes, FieldDescriptor.TYPE_BYTES)
FLOAT: Final = FieldConverter(_encode_float, _encode_float, FieldDescriptor.TYPE_DOUBLE)
ID: Final = FieldConverter(_encode_id, _decode_id, FieldDescriptor.TYPE_BYTES)
# Ordered pairs whose keys may repeat; and maps, sorted by key.
ORDERED_STRING_PAIRS: Final = FieldConverter(
    _encode_pairs, _decode_pairs, FieldDescriptor.TYPE_MESSAGE
)
STRING_MAP: Final = FieldConverter(_encode_pairs, _decode_map, FieldDescriptor.TYPE_MESSAGE)
# A list that may be absent, which is not the same as an empty one.
OPTIONAL_STRING_LIST: Final = FieldConverter(
    _encode_string_list, _decode_string_list, FieldDescriptor.TYPE_MESSAGE
)
