"""Lists and inspects the containers of all nodes, and streams their events, for label proxies."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator
from typing import Final
from urllib.parse import parse_qsl, urlencode

from dray.clock import Clock
from dray.docker_api.container_mirror import ContainerMirror
from dray.docker_api.core.container_names import drop_keepers
from dray.docker_api.core.discovery import responses
from dray.docker_api.core.discovery.records import TaskContainers
from dray.docker_api.core.entries import Filters, parse_filters
from dray.docker_api.gate import GuardedEngine
from dray.docker_api.wire import Reply, json_reply
from dray.errors import NotFound, Unavailable

_CONTAINER_PATH: Final = re.compile(r"(?:/v[0-9.]+)?/containers/(?:(\w[\w.-]{0,254})/)?json")


def is_discovery_request(method: str, uri: str) -> bool:
    """Return whether a request lists or inspects containers."""
    return method == "GET" and _CONTAINER_PATH.fullmatch(uri.partition("?")[0]) is not None


class DiscoveryHandlers:
    """The container endpoints of a caller that sees all nodes."""

    def __init__(self, mirror: ContainerMirror, engine: GuardedEngine, clock: Clock) -> None:
        """Combine the mirror with the local engine, if the caller has access to that."""
        self._mirror = mirror
        self._engine = engine
        self._clock = clock
        self._last_listed: TaskContainers | None = None

    async def respond(self, uri: str) -> Reply | None:
        """Serve a request that `is_discovery_request` accepts; None: only the engine can."""
        path, _, query = uri.partition("?")
        match = _CONTAINER_PATH.fullmatch(path)
        assert match is not None
        containers = await self._mirror.read()
        if containers is None and self._engine.is_hidden:
            raise Unavailable("the cluster has no leader, so its containers are unknown")
        if match[1]:
            return await self._inspect(uri, match[1], containers or {})
        self._last_listed = containers or {}
        return await self._list(path, dict(parse_qsl(query)), self._last_listed)

    async def _list(
        self, path: str, query: dict[str, str], containers: TaskContainers
    ) -> Reply | None:
        filters = parse_filters(query.pop("filters", ""))
        is_limited = query.get("limit", "0") not in ("0", "-1")
        if is_limited or filters.keys() - responses.LIST_FILTERS:
            return None
        local = []
        if not self._engine.is_hidden:
            reply = await self._engine.request("GET", f"{path}?{urlencode(query)}")
            if reply.status != 200:
                return Reply(reply.body, reply.status)
            local = drop_keepers(reply.json() or [])
        return json_reply(responses.merge_lists(local, containers, filters))

    async def _inspect(self, uri: str, term: str, containers: TaskContainers) -> Reply:
        if not self._engine.is_hidden:
            reply = await self._engine.request("GET", uri)
            if reply.status == 200:
                return json_reply(responses.extend_local_details(reply.json(), containers))
            if reply.status != 404:
                return Reply(reply.body, reply.status)
        if container := responses.find_container(containers, term):
            return json_reply(responses.build_details(container))
        raise NotFound(f"No such container: {term}")

    async def stream_events(self, filters: Filters) -> AsyncGenerator[bytes]:
        """Yield the changes since the last list: a proxy lists first, and subscribes then."""
        before = await self._mirror.read() if self._last_listed is None else self._last_listed
        while True:
            after = await self._mirror.wait_for_change(before)
            now_unix_s = self._clock.unix_s()
            for event in responses.list_events(before or {}, after or {}, filters, now_unix_s):
                yield json.dumps(event).encode() + b"\n"
            before = after
