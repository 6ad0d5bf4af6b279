"""Every value of the model survives the wire, and junk never does more than be refused."""

from __future__ import annotations

from contextlib import suppress

import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st

from dray import model
from dray.api.v1 import spec_pb2, state_pb2
from dray.convert import (
    CONVERTED,
    error_from_proto,
    from_proto,
    parse,
    refuse_unknown_fields,
    to_proto,
)
from dray.errors import DrayError, InvalidRequest
from tests.property.model_strategies import CLASSES, values_of

MESSAGES: dict[str, type[Message]] = {
    name: getattr(spec_pb2 if hasattr(spec_pb2, name) else state_pb2, name) for name in CONVERTED
}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(CONVERTED))
@settings(max_examples=10)
@given(data=st.data())
def test_every_model_class_round_trips_through_protobuf(name: str, data: st.DataObject) -> None:
    """Model to message to bytes to message to model is the identity, for every class."""
    cls = CLASSES[name]
    value: object = data.draw(values_of(name))
    sent = to_proto(value, MESSAGES[name])
    arrived = parse(sent.SerializeToString(), MESSAGES[name])
    assert from_proto(arrived, cls) == value
    refuse_unknown_fields(arrived)


@settings(max_examples=15)
@given(data=st.data())
def test_a_project_spec_serializes_to_the_same_bytes_after_a_round_trip(
    data: st.DataObject,
) -> None:
    """What is read and written again has the same bytes: digests of specs can be compared."""
    value: object = data.draw(values_of("ProjectSpec"))
    sent = to_proto(value, spec_pb2.ProjectSpec).SerializeToString(deterministic=True)
    again = from_proto(parse(sent, spec_pb2.ProjectSpec), model.ProjectSpec)
    assert to_proto(again, spec_pb2.ProjectSpec).SerializeToString(deterministic=True) == sent


def _damaged(data: st.DataObject, valid: bytes) -> bytes:
    """Return a message with some of its bytes changed, or cut."""
    damaged = bytearray(valid)
    for _ in range(data.draw(st.integers(1, 4))):
        if damaged:
            position = data.draw(st.integers(0, len(damaged) - 1))
            damaged[position] = data.draw(st.integers(0, 255))
    return bytes(damaged[: data.draw(st.integers(0, len(damaged)))])


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(CONVERTED))
@settings(max_examples=10)
@given(data=st.data())
def test_a_corrupted_message_parses_or_raises_invalid_request(
    name: str, data: st.DataObject
) -> None:
    """Damaged bytes give a value of the class that can be sent again, or an InvalidRequest."""
    cls = CLASSES[name]
    valid = to_proto(data.draw(values_of(name)), MESSAGES[name]).SerializeToString()
    with suppress(InvalidRequest):
        value = from_proto(parse(_damaged(data, valid), MESSAGES[name]), cls)
        assert from_proto(to_proto(value, MESSAGES[name]), cls) == value


@settings(max_examples=10)
@given(junk=st.binary(max_size=64), name=st.sampled_from(sorted(CONVERTED)))
def test_random_bytes_parse_or_raise_invalid_request(junk: bytes, name: str) -> None:
    """Random bytes raise nothing but InvalidRequest."""
    with suppress(InvalidRequest):
        message = parse(junk, MESSAGES[name])
        assert isinstance(from_proto(message, CLASSES[name]), CLASSES[name])
        refuse_unknown_fields(message)


@given(st.integers(-1, 20), st.text(), st.none() | st.binary())
def test_any_rpc_error_code_and_detail_convert_to_a_dray_error(
    code: int, message: str, detail: bytes | None
) -> None:
    """Whatever a stranger sends as an error's detail, the caller gets a DrayError."""
    assert isinstance(error_from_proto(code, message, detail), DrayError)
