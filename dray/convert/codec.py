"""Converts model dataclasses to the protobuf messages of the same name, and back.

A `_Codec` is built once per class from its type hints and the message descriptor. Field names must
match, so building it also checks that model and schema agree; what a type hint cannot express is in
the tables below.

Presence: a field of the model whose absence differs from zero (it may be None, or its default is
not zero) is `optional` on the wire and always sent when it has a value; any other is sent unless it
is zero. An absent field gets the model's default; one without a default gets zero, or is refused
where there is no zero (ids, enumerations, messages). `_OMITTED_DEFAULTS` lists the exceptions.
"""

from __future__ import annotations

import dataclasses
import enum
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator
from dataclasses import MISSING, dataclass
from typing import Any, Final, get_args, get_origin

from google.protobuf.descriptor import Descriptor, FieldDescriptor, FileDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from dray import views
from dray.addresses import HostPort
from dray.api.v1 import (
    backup_pb2,
    build_pb2,
    cluster_pb2,
    deploy_pb2,
    directories_pb2,
    entry_pb2,
    node_pb2,
    replication_pb2,
    spec_pb2,
    state_pb2,
    stream_pb2,
    takeover_pb2,
    types_pb2,
)
from dray.cluster.route_locks import lock_route, unlock_route
from dray.convert import fields
from dray.convert.fields import ConversionError, FieldConverter
from dray.errors import InvalidRequest
from dray.model.values import StringMap
from dray.names import ClusterId, NodeId, RequestId, SchedulerId, TaskId

# The messages that mirror a class of the model, by its name.
CONVERTED: Final[dict[str, Descriptor]] = {
    **spec_pb2.DESCRIPTOR.message_types_by_name,
    **state_pb2.DESCRIPTOR.message_types_by_name,
}
_API_DESCRIPTORS: Final[dict[str, Descriptor]] = {
    **backup_pb2.DESCRIPTOR.message_types_by_name,
    **build_pb2.DESCRIPTOR.message_types_by_name,
    **cluster_pb2.DESCRIPTOR.message_types_by_name,
    **deploy_pb2.DESCRIPTOR.message_types_by_name,
    **directories_pb2.DESCRIPTOR.message_types_by_name,
    **entry_pb2.DESCRIPTOR.message_types_by_name,
    **node_pb2.DESCRIPTOR.message_types_by_name,
    **stream_pb2.DESCRIPTOR.message_types_by_name,
    **takeover_pb2.DESCRIPTOR.message_types_by_name,
    **types_pb2.DESCRIPTOR.message_types_by_name,
    "GossipMember": node_pb2.Member.DESCRIPTOR,
}
# The messages that mirror a class of `dray.views`, by its name.
VIEW_DESCRIPTORS: Final[dict[str, Descriptor]] = {
    name: _API_DESCRIPTORS[name] for name in dir(views) if name in _API_DESCRIPTORS
}
# Those of other packages, by the name of their class.
_REGISTERED_DESCRIPTORS: Final[dict[str, Descriptor]] = {
    **replication_pb2.DESCRIPTOR.message_types_by_name  # in nodes' messages and in stored records
}
_ID_TYPES: Final = frozenset({ClusterId, NodeId, RequestId, SchedulerId, TaskId})
_SCALAR_CONVERTERS: Final = {
    str: fields.STRING,
    bool: fields.BOOL,
    bytes: fields.BYTES,
    float: fields.FLOAT,
}
# String pairs that are not maps: order matters, or keys may repeat.
_ORDERED_PAIR_FIELDS: Final = frozenset({("ContainerSpec", "extra_hosts"), ("Endpoint", "aliases")})
# Defaults that are not sent, and so can never change. Stored digests cover the bytes of specs from
# before these fields were added.
_OMITTED_DEFAULTS: Final[dict[tuple[str, str], object]] = {
    ("VolumeSpec", "copies"): 1,
    ("VolumeSpec", "replication_interval_s"): 15.0,
}
# Values of absent fields without a default; ids, enumerations and messages have no zero.
_ZERO_VALUES_BY_TYPE: Final = {str: "", int: 0, float: 0.0, bool: False, bytes: b""}
_PASSTHROUGH_TYPES: Final = (str, int, bool, bytes)
_MESSAGE_DEPTH_MAX: Final = 32  # messages in messages: the contract's deepest has 6


def register(file: FileDescriptor) -> None:
    """Let classes of another package be converted: each has the name of a message of `file`.

    Registering a file again is harmless.
    """
    for message in file.message_types_by_name.values():
        for descriptor in (message, *message.nested_types):
            assert descriptor.name not in CONVERTED, descriptor.full_name
            known = _REGISTERED_DESCRIPTORS.setdefault(descriptor.name, descriptor)
            assert known is descriptor, descriptor.full_name


register(node_pb2.DESCRIPTOR)
register(backup_pb2.DESCRIPTOR)
register(build_pb2.DESCRIPTOR)


def to_bytes(value: object) -> bytes:
    """Serialize a dataclass as its protobuf message.

    Raises:
        InvalidRequest: As `to_proto`.
    """
    return to_proto(value, _message_class(type(value))).SerializeToString()


def from_bytes[ModelT](data: bytes, cls: type[ModelT], *, name: str = "") -> ModelT:
    """Deserialize a protobuf message into an instance of `cls`.

    Raises:
        InvalidRequest: As `parse` and `from_proto`.
    """
    return from_proto(parse(data, _message_class(cls)), cls, name=name)


def to_proto[MessageT: Message](value: object, message_type: type[MessageT]) -> MessageT:
    """Convert a dataclass to its protobuf message.

    Args:
        value: An instance of a class of the model.
        message_type: The generated class of the same name.

    Raises:
        InvalidRequest: A value cannot be encoded: a number out of range, invalid Unicode, a
            malformed id, a list of more than `LIST_ITEMS_MAX`. The message names its path.
    """
    codec = _get_codec(type(value))
    assert codec.descriptor is message_type.DESCRIPTOR, (type(value), message_type)
    try:
        return message_type(**codec.encode(value))
    except ConversionError as problem:
        raise _to_invalid_request(problem, "") from None


def from_proto[ModelT](message: Message, cls: type[ModelT], *, name: str = "") -> ModelT:
    """Convert a protobuf message to an instance of `cls`.

    Fields that this version does not know are ignored: see `refuse_unknown_fields`.

    Args:
        message: A message from a peer, not to be trusted.
        cls: The model's class of the same name.
        name: The root of field paths in errors, such as "project".

    Raises:
        InvalidRequest: Something is missing, out of range or unknown. The message and
            `context["field"]` name its path.
    """
    codec = _get_codec(cls)
    assert codec.descriptor is message.DESCRIPTOR, (cls, message.DESCRIPTOR.full_name)
    try:
        value = codec.decode(message)
    except ConversionError as problem:
        raise _to_invalid_request(problem, name) from None
    assert isinstance(value, cls), type(value)
    return value


def parse[MessageT: Message](data: bytes, message_type: type[MessageT]) -> MessageT:
    """Return the message in `data`, not yet checked in any other way.

    Raises:
        InvalidRequest: The bytes are not a valid message of that type.
    """
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        name = message_type.DESCRIPTOR.name
        raise InvalidRequest(f"{len(data)} bytes are not a valid {name}") from error


class OneofConverter[ModelT, MessageT: Message]:
    """Converts messages that hold one of several others in the oneof `message`."""

    def __init__(self, message_type: type[MessageT], classes: Iterable[type[Any]]) -> None:
        """Find the field of each class, by its type.

        Args:
            message_type: The generated class.
            classes: The classes that `ModelT` is the union of.
        """
        oneof = message_type.DESCRIPTOR.oneofs_by_name["message"]
        names = {field.message_type: field.name for field in oneof.fields}
        self._message_type = message_type
        self._field_names_by_class = {cls: names[_get_codec(cls).descriptor] for cls in classes}
        self._classes_by_field_name = {
            name: cls for cls, name in self._field_names_by_class.items()
        }

    def to_proto(self, value: ModelT, **others: Any) -> MessageT:
        """Return the message that holds `value`, and the other fields that are named.

        Raises:
            InvalidRequest: As `to_proto`.
        """
        name = self._field_names_by_class[type(value)]
        try:
            return self._message_type(**others, **{name: _get_codec(type(value)).encode(value)})
        except ConversionError as problem:
            raise _to_invalid_request(problem, name) from None

    def from_proto(self, message: MessageT) -> ModelT | None:
        """Return the value in a message; None: it has none that this version knows.

        Raises:
            InvalidRequest: As `from_proto`.
        """
        name = message.WhichOneof("message")
        cls = self._classes_by_field_name.get(name or "")
        return None if cls is None else from_proto(getattr(message, str(name)), cls, name=str(name))


def refuse_unknown_fields(message: Message, *, name: str = "") -> None:
    """Refuse a message that holds fields which this version of dray does not know.

    Used for user requests, so that a newer client's option is never silently ignored.

    Raises:
        InvalidRequest: Naming the message and the number of the field.
    """
    try:
        _raise_on_unknown_fields(message, _MESSAGE_DEPTH_MAX)
    except ConversionError as problem:
        raise _to_invalid_request(
            problem, name, hint="the client is newer than the scheduler; upgrade the schedulers"
        ) from None


def _message_class(cls: type[Any]) -> type[Message]:
    """Return the generated class that mirrors a class.

    Its import costs the command line as much as all of gRPC, and only stores need it.
    """
    from google.protobuf.message_factory import GetMessageClass

    return GetMessageClass(_get_codec(cls).descriptor)


@dataclass(frozen=True, slots=True)
class _FieldCodec:
    """How one field is converted: its name, its converter, and which values are not sent."""

    name: str
    converter: FieldConverter
    has_presence: bool
    omitted_default: object


@dataclass(frozen=True, slots=True)
class _Codec:
    """How one class of the model is converted.

    Attributes:
        cls: The class.
        descriptor: Its message.
        field_codecs: Its fields.
        decoders_by_field: Name and `decode` of each field, by its descriptor; `decode` is None when
            the value needs no conversion.
        zero_values: Values of absent fields that have no default.
        required_fields: Fields that may not be absent.
    """

    cls: type[Any]
    descriptor: Descriptor
    field_codecs: tuple[_FieldCodec, ...]
    decoders_by_field: dict[FieldDescriptor, tuple[str, Callable[[Any], Any] | None]]
    zero_values: dict[str, Any]
    required_fields: tuple[str, ...]

    def encode(self, value: Any) -> dict[str, Any]:
        """Return the arguments of the message's constructor."""
        arguments: dict[str, Any] = {}
        for field_codec in self.field_codecs:
            name = field_codec.name
            item = getattr(value, name)
            if item is None or (not item and not field_codec.has_presence):
                continue
            if field_codec.omitted_default is not None and item == field_codec.omitted_default:
                continue
            try:
                arguments[name] = field_codec.converter.encode(item)
            except ConversionError as problem:
                problem.path.append(name)
                raise
        return arguments

    def decode(self, message: Message) -> Any:
        """Return the class's instance."""
        arguments = self.zero_values.copy()
        readers = self.decoders_by_field
        for descriptor, item in message.ListFields():
            name, decode = readers[descriptor]
            try:
                arguments[name] = item if decode is None else decode(item)
            except ConversionError as problem:
                problem.path.append(name)
                raise
        for name in self.required_fields:
            if name not in arguments:
                raise ConversionError("is missing", name)
        return self.cls(**arguments)


class _RouteCodec(_Codec):
    """Converts an `IngressRoute`, with a lock if it is closed; see `route_locks`."""

    __slots__ = ()

    def encode(self, value: Any) -> dict[str, Any]:
        return super().encode(lock_route(value))

    def decode(self, message: Message) -> Any:
        return unlock_route(super().decode(message))


_CODECS_BY_CLASS: Final[dict[type[Any], _Codec]] = {}


def _get_codec(cls: type[Any]) -> _Codec:
    """Return the codec of a class, built on its first use."""
    codec = _CODECS_BY_CLASS.get(cls)
    if codec is None:
        codec = _CODECS_BY_CLASS[cls] = _build_codec(cls)
    return codec


def _build_codec(cls: type[Any]) -> _Codec:
    """Build the codec of a class. An assertion fails when model and contract do not agree."""
    descriptor = _find_descriptor(cls)
    hints = typing.get_type_hints(cls)
    names = [field.name for field in dataclasses.fields(cls)]
    assert sorted(names) == sorted(descriptor.fields_by_name), (cls, descriptor.full_name)
    protos = [descriptor.fields_by_name[name] for name in names]
    rows: list[_FieldCodec] = []
    zeros: dict[str, Any] = {}
    required: list[str] = []
    for field, proto in zip(dataclasses.fields(cls), protos, strict=True):
        hint, is_optional = _unwrap_optional(hints[field.name])
        rows.append(_build_field_codec(cls, hint, is_optional, proto))
        if field.default is MISSING and field.default_factory is MISSING:
            zero = None if is_optional else _zero_value(hint)
            if zero is MISSING:
                required.append(field.name)
            else:
                zeros[field.name] = zero
        else:
            _assert_default_is_encodable(field.default, proto)
            assert rows[-1].omitted_default in (None, field.default), proto.full_name
    readers = {
        proto: (
            field_codec.name,
            None
            if field_codec.converter.decode in _PASSTHROUGH_TYPES
            else field_codec.converter.decode,
        )
        for proto, field_codec in zip(protos, rows, strict=True)
    }
    codec_class = _RouteCodec if descriptor is spec_pb2.IngressRoute.DESCRIPTOR else _Codec
    return codec_class(cls, descriptor, tuple(rows), readers, zeros, tuple(required))


def _find_descriptor(cls: type[Any]) -> Descriptor:
    """Return the message that mirrors a class: by its module first, as two may share a name."""
    if cls is HostPort:
        return types_pb2.Address.DESCRIPTOR
    if _is_view(cls):
        return VIEW_DESCRIPTORS[cls.__name__]
    return CONVERTED.get(cls.__name__) or _REGISTERED_DESCRIPTORS[cls.__name__]


def _is_view(cls: type[Any]) -> bool:
    return cls.__module__.startswith("dray.views")


def _build_field_codec(
    cls: type[Any], hint: Any, is_optional: bool, proto: FieldDescriptor
) -> _FieldCodec:
    """Return how one field is converted, after checking that both sides mean the same."""
    kind = _field_converter(cls, hint, is_optional, proto)
    assert kind.proto_type == proto.type, (cls, proto.full_name)
    is_list = get_origin(hint) is tuple and kind is not fields.OPTIONAL_STRING_LIST
    assert is_list == proto.is_repeated, (cls, proto.full_name)
    assert proto.has_presence or not is_optional or _can_zero_mean_none(hint), (
        cls,
        proto.full_name,
    )
    omitted_default = _OMITTED_DEFAULTS.get((cls.__name__, proto.name))
    # Interned, because keyword arguments are matched by identity first.
    return _FieldCodec(sys.intern(proto.name), kind, proto.has_presence, omitted_default)


def _field_converter(
    cls: type[Any], hint: Any, is_optional: bool, proto: FieldDescriptor
) -> FieldConverter:
    if hint == StringMap:
        return (
            fields.ORDERED_STRING_PAIRS
            if (cls.__name__, proto.name) in _ORDERED_PAIR_FIELDS
            else fields.STRING_MAP
        )
    if get_origin(hint) is tuple:
        item, ellipsis = get_args(hint)
        assert ellipsis is ...
        if is_optional:
            assert item is str, (cls, proto.full_name)
            return fields.OPTIONAL_STRING_LIST
        return fields.make_list_converter(_item_converter(item, proto))
    return _item_converter(hint, proto)


def _can_zero_mean_none(hint: Any) -> bool:
    """Return whether zero on the wire is not a value of the type, so that it can stand for None."""
    return hint in _ID_TYPES or (isinstance(hint, type) and issubclass(hint, enum.Enum))


def _item_converter(hint: Any, proto: FieldDescriptor) -> FieldConverter:
    if hint in _ID_TYPES:
        return fields.ID
    hint = getattr(hint, "__supertype__", hint)  # a NewType is its base on the wire
    if hint in _SCALAR_CONVERTERS:
        return _SCALAR_CONVERTERS[hint]
    if hint is int:
        return fields.make_int_converter(proto.type)
    if issubclass(hint, enum.Enum):
        _assert_enum_matches_proto(hint, proto)
        return fields.make_enum_converter(hint)
    assert _find_descriptor(hint) is proto.message_type, (hint, proto.full_name)
    # Most nested messages are absent, and building all their codecs takes a command 20 ms.
    return FieldConverter(
        lambda value: _get_codec(hint).encode(value),
        lambda message: _get_codec(hint).decode(message),
        FieldDescriptor.TYPE_MESSAGE,
    )


def _assert_enum_matches_proto(members: type[enum.Enum], proto: FieldDescriptor) -> None:
    """Check that both sides have the same names with the same numbers, and 0 for absence."""
    descriptor = proto.enum_type
    assert descriptor is not None, proto.full_name
    assert descriptor.name == members.__name__, (members, proto.full_name)
    prefix = descriptor.values_by_number[0].name.removesuffix("UNSPECIFIED")
    on_wire = {value.name: value.number for value in descriptor.values if value.number}
    in_model = {prefix + member.name: member.value for member in members}
    assert on_wire == in_model, (on_wire, in_model)


def _assert_default_is_encodable(default: Any, proto: FieldDescriptor) -> None:
    """Check that an absent field can be told from zero where the model's default is not zero."""
    is_zero = not default or isinstance(default, enum.Enum)  # an absent enumeration is never zero
    assert is_zero or proto.has_presence, proto.full_name


def _unwrap_optional(hint: Any) -> tuple[Any, bool]:
    """Return a type hint without `| None`, and whether it had it."""
    if isinstance(hint, types.UnionType) or get_origin(hint) is typing.Union:
        (inner,) = (part for part in get_args(hint) if part is not types.NoneType)
        return inner, True
    return hint, False


def _zero_value(hint: Any) -> Any:
    """Return the zero value of a type, or MISSING if it has none."""
    if hint in _ID_TYPES:
        return MISSING
    if get_origin(hint) is tuple:
        return ()
    return _ZERO_VALUES_BY_TYPE.get(getattr(hint, "__supertype__", hint), MISSING)


def _raise_on_unknown_fields(message: Message, depth_left: int) -> None:
    unknown = UnknownFieldSet(message)
    if len(unknown):
        what, number = message.DESCRIPTOR.name, unknown[0].field_number
        raise ConversionError(
            f"{what} has a field {number} that this version of dray does not know"
        )
    if depth_left == 0:
        raise ConversionError("messages are nested too deep")
    for descriptor, value in message.ListFields():
        if descriptor.type != FieldDescriptor.TYPE_MESSAGE:
            continue
        for index, item in _child_messages(descriptor, value):
            try:
                _raise_on_unknown_fields(item, depth_left - 1)
            except ConversionError as problem:
                problem.path += [*index, descriptor.name]
                raise


def _child_messages(
    descriptor: FieldDescriptor, value: Any
) -> Iterator[tuple[tuple[str, ...], Message]]:
    if descriptor.is_repeated:
        yield from (((f"[{index}]",), item) for index, item in enumerate(value))
    else:
        yield (), value


def _to_invalid_request(problem: ConversionError, name: str, *, hint: str = "") -> InvalidRequest:
    path = name
    for part in reversed(problem.path):
        path += part if part.startswith("[") or not path else f".{part}"
    text = f"{path}: {problem.reason}" if path else problem.reason
    return InvalidRequest(text, hint=hint, context={"field": path})
