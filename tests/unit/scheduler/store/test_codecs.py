"""A nested codec is built on its first use, so this test checks all of them against the schema."""

from __future__ import annotations

import dataclasses
import typing

import pytest

from dray.cluster import node_messages
from dray.convert import codec
from dray.convert import node_messages as node_codec
from dray.scheduler.store.core import codec as store_codec
from dray.scheduler.store.core.keys import KeyKind

ROOTS = {
    "stored records": (store_codec, [kind.record_class for kind in KeyKind]),
    "messages of nodes": (node_codec, [node_messages.Up, node_messages.Down]),
}


@pytest.mark.parametrize("name", ROOTS)
def test_nested_classes_agree_with_their_messages(name):
    """Importing a module of `ROOTS` registers its messages."""
    hints, built = list(ROOTS[name][1]), {}
    while hints:
        hint = hints.pop()
        hints += typing.get_args(hint)
        if dataclasses.is_dataclass(hint) and hint not in built:
            built[hint] = codec._build_codec(hint)
            hints += typing.get_type_hints(hint).values()
    assert len(built) > 50
    for cls, item in built.items():
        assert len(item.field_codecs) == len(dataclasses.fields(cls)), cls
