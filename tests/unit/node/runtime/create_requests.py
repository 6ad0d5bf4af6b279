"""Builds the engine's create request for a container."""

from __future__ import annotations

from typing import Final

from dray.model import ContainerSpec
from dray.node.runtime.docker.core.create_request import CreateBody, build_create_body
from dray.node.runtime.interface import ContainerRequest, Refused
from tests.unit.node.runtime.create_request_rows import IDENTITY, IMAGE, Row

AROUND: Final = "request_"


def made(row: Row) -> CreateBody | Refused:
    """Return what becomes of a request with a row's values."""
    change = dict(row.change)
    own = {key: value for key, value in change.items() if not key.startswith(AROUND)}
    around = {key.removeprefix(AROUND): change[key] for key in change.keys() - own.keys()}
    asked = ContainerSpec(**{"image": IMAGE, **own})
    request = ContainerRequest("name", IDENTITY, asked, **around)
    return build_create_body(request, api=row.api, image_entrypoint=("/image/entry",))
