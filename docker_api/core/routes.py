"""Routes a Docker API request to the cluster or the local engine, or marks it unsupported."""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from dray.errors import InvalidRequest

__all__ = ["Call", "Route", "route_request"]


class Call(enum.Enum):
    """An endpoint that the cluster serves, alone or together with the engine."""

    PING = "ping"
    VERSION = "version"
    INFO = "info"
    EVENTS = "events"
    SWARM = "swarm"
    NODES = "nodes"
    NODE = "node"
    NODE_UPDATE = "node update"
    NODE_REMOVE = "node remove"
    SERVICES = "services"
    SERVICE = "service"
    SERVICE_LOGS = "service logs"
    SERVICE_CREATE = "service create"
    SERVICE_UPDATE = "service update"
    SERVICE_REMOVE = "service remove"
    TASKS = "tasks"
    TASK = "task"
    TASK_LOGS = "task logs"
    NETWORKS = "networks"
    NETWORK = "network"
    NETWORK_CREATE = "network create"
    NETWORK_REMOVE = "network remove"
    NETWORK_CONNECT = "network connect"
    SECRETS = "secrets"
    SECRET = "secret"  # noqa: S105 - a name
    SECRET_CREATE = "secret create"  # noqa: S105
    SECRET_UPDATE = "secret update"  # noqa: S105
    SECRET_REMOVE = "secret remove"  # noqa: S105
    CONFIGS = "configs"
    CONFIG = "config"
    CONFIG_CREATE = "config create"
    CONFIG_UPDATE = "config update"
    CONFIG_REMOVE = "config remove"


# Method, path, and the call; or, for an unsupported endpoint, a hint on what to use instead. The
# first matching row wins, and unmatched requests go to the engine.
_ROUTES: Final[tuple[tuple[str, str, Call | str], ...]] = (
    ("GET", "/_ping", Call.PING),
    ("HEAD", "/_ping", Call.PING),
    ("GET", "/version", Call.VERSION),
    ("GET", "/info", Call.INFO),
    ("GET", "/events", Call.EVENTS),
    ("GET", "/swarm", Call.SWARM),
    ("POST", "/swarm/init", "`dray init` creates a cluster"),
    ("POST", "/swarm/join", "`dray join` adds a host to a cluster"),
    ("POST", "/swarm/leave", "`dray leave` removes a node from its cluster"),
    ("POST", "/swarm/update", "see `dray init --help`, `dray token` and `dray authority`"),
    ("GET", "/swarm/unlockkey", "dray clusters are never locked"),
    ("POST", "/swarm/unlock", "dray clusters are never locked"),
    ("GET", "/nodes", Call.NODES),
    ("GET", "/nodes/{}", Call.NODE),
    ("POST", "/nodes/{}/update", Call.NODE_UPDATE),
    ("DELETE", "/nodes/{}", Call.NODE_REMOVE),
    ("GET", "/services", Call.SERVICES),
    ("POST", "/services/create", Call.SERVICE_CREATE),
    ("GET", "/services/{}", Call.SERVICE),
    ("GET", "/services/{}/logs", Call.SERVICE_LOGS),
    ("POST", "/services/{}/update", Call.SERVICE_UPDATE),
    ("DELETE", "/services/{}", Call.SERVICE_REMOVE),
    ("GET", "/tasks", Call.TASKS),
    ("GET", "/tasks/{}", Call.TASK),
    ("GET", "/tasks/{}/logs", Call.TASK_LOGS),
    ("GET", "/networks", Call.NETWORKS),
    ("POST", "/networks/create", Call.NETWORK_CREATE),
    ("GET", "/networks/{}", Call.NETWORK),
    ("DELETE", "/networks/{}", Call.NETWORK_REMOVE),
    ("POST", "/networks/{}/connect", Call.NETWORK_CONNECT),
    ("POST", "/networks/{}/disconnect", Call.NETWORK_CONNECT),
    ("GET", "/secrets", Call.SECRETS),
    ("POST", "/secrets/create", Call.SECRET_CREATE),
    ("GET", "/secrets/{}", Call.SECRET),
    ("POST", "/secrets/{}/update", Call.SECRET_UPDATE),
    ("DELETE", "/secrets/{}", Call.SECRET_REMOVE),
    ("GET", "/configs", Call.CONFIGS),
    ("POST", "/configs/create", Call.CONFIG_CREATE),
    ("GET", "/configs/{}", Call.CONFIG),
    ("POST", "/configs/{}/update", Call.CONFIG_UPDATE),
    ("DELETE", "/configs/{}", Call.CONFIG_REMOVE),
)
_API_VERSION_PREFIX: Final = re.compile(r"/v([0-9]{1,3})\.([0-9]{1,3})(?=/)")
_LATEST_API_VERSION: Final = (1, 999)  # without a version the newest one is meant


@dataclass(frozen=True, slots=True)
class Route:
    """The result of routing a request.

    Attributes:
        call: The cluster's endpoint; None if the cluster does not serve it.
        instead: The hint for an unsupported endpoint; empty if the engine serves it.
        name: The object named in the path; empty if none.
        version: The requested API version.
        query: The query parameters; the last of repeated ones wins.
        uri: The path and query as sent.
    """

    call: Call | None = None
    instead: str = ""
    name: str = ""
    version: tuple[int, int] = _LATEST_API_VERSION
    query: Mapping[str, str] = field(default_factory=dict)
    uri: str = ""

    def is_set(self, name: str) -> bool:
        """Return whether a boolean query parameter is true, by Docker's rules."""
        return self.value(name).lower() not in ("", "0", "no", "false", "none")

    def value(self, name: str) -> str:
        """Return a value of the query; empty: it has none."""
        return self.query.get(name, "")

    def unix_s(self, name: str) -> float | None:
        """Return a time of the query, in seconds; None: it has none.

        Raises:
            InvalidRequest: It is not a number.
        """
        text = self.value(name)
        try:
            seconds = float(text or "0")
        except ValueError:
            seconds = math.nan
        if not math.isfinite(seconds):
            raise InvalidRequest(f"invalid value for '{name}': {text[:100]!r}")
        return seconds or None


def route_request(method: str, uri: str) -> Route:
    """Route a request.

    Args:
        method: "GET" …
        uri: Path and query, with or without a version before them.
    """
    parts = urlsplit(uri)
    path, version = parts.path, _LATEST_API_VERSION
    if match := _API_VERSION_PREFIX.match(path):
        version = (int(match[1]), int(match[2]))
        path = path[match.end() :]
    segments = path.split("/")
    for route_method, pattern, handler in _ROUTES:
        if (
            route_method == method
            and (name := _match_path(pattern.split("/"), segments)) is not None
        ):
            query = dict(parse_qsl(parts.query, keep_blank_values=True))
            call, instead = (handler, "") if isinstance(handler, Call) else (None, handler)
            return Route(call, instead, unquote(name), version, query, uri)
    return Route(version=version, uri=uri)


def _match_path(pattern: list[str], segments: list[str]) -> str | None:
    """Match a path; return the object name in it, empty if it has none, None on mismatch."""
    if len(pattern) != len(segments):
        return None
    name = ""
    for expected, word in zip(pattern, segments, strict=True):
        if expected == "{}" and word:
            name = word
        elif expected != word:
            return None
    return name
