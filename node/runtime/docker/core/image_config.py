"""Extracts the exposed ports and the labels of an image, within the limits of one message."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from dray.views import ImageConfig

_ITEMS_MAX: Final = 256
_LABEL_CHARS_MAX: Final = 1_024
_PORT: Final = re.compile(r"[0-9]{1,5}(?:/(?:tcp|udp|sctp))?")


def config_from_image(image: Mapping[str, Any]) -> ImageConfig:
    """Parse the response of `GET /images/{name}/json`."""
    config = image.get("Config") or {}
    ports = [port for port in config.get("ExposedPorts") or () if _PORT.fullmatch(port)]
    ports.sort(key=lambda port: int(port.partition("/")[0]))
    labels = sorted(
        (name, value)
        for name, value in (config.get("Labels") or {}).items()
        if len(name) + len(value) <= _LABEL_CHARS_MAX
    )
    return ImageConfig(tuple(ports[:_ITEMS_MAX]), tuple(labels[:_ITEMS_MAX]))
