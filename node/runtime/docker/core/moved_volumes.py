"""Builds and recognizes the marker that takes the name of a volume whose data has moved. Pure.

The marker is a Docker volume that binds a missing directory, so no container starts with it, and
the engine's error quotes that directory's name. The engine prunes no volume that has options. It
lacks the labels by which any release of dray recognizes a project's volume.
"""

from __future__ import annotations

from typing import Final

from dray.model import string_map
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT
from dray.node.runtime.interface import VolumeRequest

LABEL_MOVED: Final = "dray.moved"
MOVED_TEXT: Final = "this volume has moved to another node"
_LABEL_COMPOSE_VOLUME: Final = "com.docker.compose.volume"
_OPTIONS: Final = {
    "type": "none",
    "o": "bind",
    "device": f"/dev/null/{MOVED_TEXT}, see 'dray volume ls'",
}


def build_marker_request(name: str, project: str, key: str) -> VolumeRequest:
    """Return the request that creates a marker."""
    # A job that finds its volumes by Compose's labels must fail too, rather than find none.
    labels = {LABEL_MOVED: "true", LABEL_COMPOSE_PROJECT: project, _LABEL_COMPOSE_VOLUME: key}
    return VolumeRequest(name, driver_opts=string_map(_OPTIONS), labels=string_map(labels))


def is_marker(volume: EngineJson) -> bool:
    """Return whether a volume is a marker. A label alone could come from a Compose file."""
    return LABEL_MOVED in (volume.get("Labels") or {}) and volume.get("Options") == _OPTIONS


def read_marker_owner(marker: EngineJson) -> tuple[str, str]:
    """Return the project and the key of the volume that a marker stands for."""
    labels = marker["Labels"]
    return labels.get(LABEL_COMPOSE_PROJECT, ""), labels.get(_LABEL_COMPOSE_VOLUME, "")
