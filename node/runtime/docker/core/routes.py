"""Says which object a request to the engine is about, and what its response must look like."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from dray.node.runtime.failures import EngineObject

_VERSION_PREFIX: Final = re.compile(r"^/v[\d.]+(?=/)")
_OBJECT_PATHS: Final = {
    "container": re.compile(r"/containers/(?!json$|create$)([^/]+)(/\w+)?"),
    "volume": re.compile(r"/volumes/(?!create$)([^/]+)()"),
    "image": re.compile(r"/images/(?!json$|create$|load$)(.+?)(/json|/tag|/get)?"),
    "network": re.compile(r"/networks/(?!create$)([^/]+)(/\w+)?"),
}
_SLOW_PATH: Final = re.compile(r"/system/df|/containers/[^/]+/(changes|stats)")

# A shape is a type, an object with at least these keys, a list of one shape, or a tuple of choices.
_NULL: Final = type(None)
_VOLUME: Final = {"Name": str, "Driver": str}
_INFO_TEXTS: Final = ("ServerVersion", "OSType", "Architecture", "DockerRootDir", "SystemTime")
_SHAPE_BY_REQUEST: Final[dict[str, object]] = {
    "GET /version": {"ApiVersion": str},
    "GET /info": {**dict.fromkeys(_INFO_TEXTS, str), "LiveRestoreEnabled": bool},
    "GET /system/df": dict,
    "GET /containers/json": [{"Id": str}],
    "POST /containers/create": {"Id": str},
    "GET container/json": {"Id": str, "Name": str, "State": {"Status": str}, "Config": dict},
    "GET container/stats": dict,
    "GET container/changes": ([{"Path": str, "Kind": int}], _NULL),
    "POST container/exec": {"Id": str},
    "GET exec": {"Running": bool, "ExitCode": (int, _NULL)},
    "GET /images/json": [{"Id": str}],
    "GET image/json": {"Id": str},
    "GET /volumes": {"Volumes": ([_VOLUME], _NULL)},
    "POST /volumes/create": _VOLUME,
    "GET volume": {**_VOLUME, "Mountpoint": str},
    "GET /networks": [{"Id": str, "Name": str, "Driver": str}],
    "GET network": {"Id": str},
    "POST /build/prune": (dict, _NULL),
}


@dataclass(frozen=True, slots=True)
class Route:
    """A request without its arguments.

    Attributes:
        action: Such as "GET container/json" or "GET /volumes".
        subject: None: it is about a command, whose caller reports a failure.
        is_quick: A healthy engine responds at once.
    """

    action: str
    subject: EngineObject | None
    is_quick: bool

    @property
    def can_be_missing(self) -> bool:
        """Whether status 404 is a proper response: a list always exists."""
        return not self.action.startswith("GET /")

    def accepts(self, body: object) -> bool:
        """Return whether a successful response has all that its readers rely on."""
        return _has_shape(body, _SHAPE_BY_REQUEST.get(self.action, object))


def parse_route(method: str, target: str) -> Route:
    """Return the route of a request; its target may have a version and a query."""
    path = _VERSION_PREFIX.sub("", target.partition("?")[0])
    is_quick = method == "GET" and not _SLOW_PATH.fullmatch(path)
    if path.startswith("/exec/"):
        return Route(f"{method} exec", None, is_quick)
    for kind, pattern in _OBJECT_PATHS.items():
        if match := pattern.fullmatch(path):
            subject = EngineObject(kind, unquote(match[1]))
            return Route(f"{method} {kind}{match[2] or ''}", subject, is_quick)
    return Route(f"{method} {path}", EngineObject("request", path), is_quick)


def _has_shape(value: object, shape: object) -> bool:
    if isinstance(shape, tuple):
        return any(_has_shape(value, choice) for choice in shape)
    if isinstance(shape, list):
        return isinstance(value, list) and all(_has_shape(item, shape[0]) for item in value)
    if isinstance(shape, dict):
        return isinstance(value, dict) and all(
            key in value and _has_shape(value[key], inner) for key, inner in shape.items()
        )
    assert isinstance(shape, type), shape
    return isinstance(value, shape)
