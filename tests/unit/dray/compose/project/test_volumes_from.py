"""`volumes_from` over several steps gives what Docker gives."""

from __future__ import annotations

import json
from typing import Any

from dray.compose import Loaded, LoadRequest, load
from dray.model import Mount
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def mounts_of_web(**services: dict[str, Any]) -> dict[str, Mount]:
    """Return what the service `web` mounts, by target."""
    data = {"type": "volume", "source": "data", "target": "/data"}
    files = {"image": "x", "volumes": [data], "container_name": "store"}
    told = {"files": files, **{name: {"image": "x", **each} for name, each in services.items()}}
    text = json.dumps({"name": "shop", "services": told, "volumes": {"data": {}, "own": {}}})
    loaded = load(LoadRequest((f"{FOLDER}/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
    assert isinstance(loaded, Loaded), loaded
    (web,) = (each for each in loaded.project.services if each.name == "web")
    return {each.target: each for each in web.task.container.mounts}


def test_an_inherited_read_only_mount_stays_read_only() -> None:
    """Whoever has it from a service that may only read it."""
    found = mounts_of_web(app={"volumes_from": ["files:ro"]}, web={"volumes_from": ["app"]})
    assert found["/data"].read_only


def test_the_nearer_service_wins_for_the_same_mount_target() -> None:
    """One place has one volume."""
    app = {"volumes": ["own:/data"], "volumes_from": ["files"]}
    assert mounts_of_web(app=app, web={"volumes_from": ["app"]})["/data"].source == "own"


def test_volumes_from_resolves_container_names_transitively() -> None:
    """Also in the second step."""
    found = mounts_of_web(app={"volumes_from": ["container:store"]}, web={"volumes_from": ["app"]})
    assert found["/data"].source == "data"
