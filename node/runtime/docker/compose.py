"""Reads and changes the containers of `docker compose` through the Docker Engine's API.

They are no tasks, so `Runtime` does not know them: it starts no container twice, for example.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any, Final

from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import summarize_projects
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT
from dray.node.runtime.docker.pull import find_image
from dray.views import ComposeProject

PROJECTS_MAX: Final = 100
_RESPONSE_TIMEOUT_S: Final = 60.0


class ComposeEngine:
    """One engine. Its refusals are `EngineApiError`s; `Unavailable` means that it is down."""

    def __init__(self, socket_path: Path) -> None:
        self._socket_path = socket_path
        self._client = EngineClient(socket_path, answer_timeout_s=_RESPONSE_TIMEOUT_S)

    async def list_projects(self, name: str) -> tuple[ComposeProject, ...]:
        """Return the projects that have containers; all, if `name` is empty."""
        label = f"{LABEL_COMPOSE_PROJECT}={name}" if name else LABEL_COMPOSE_PROJECT
        return tuple(summarize_projects(await self.list_containers(label))[:PROJECTS_MAX])

    async def list_containers(self, label: str = "") -> list[EngineJson]:
        """Return the containers with a label, or all of them, running or not."""
        filters = {"label": [label]} if label else {}
        return await self._client.list_containers(with_stopped=True, **filters)

    async def inspect(self, container_id: str) -> EngineJson | None:
        """Return a container's description; None: it does not exist."""
        details: EngineJson | None = await self._call("GET", container_id, "/json")
        return details

    async def inspect_image(self, name: str) -> EngineJson | None:
        """Return the description of the image with an id or a tag; None: it does not exist."""
        return await find_image(self._client, name)

    async def set_restart_policy(self, container_id: str, policy: str) -> None:
        """Set what `docker update --restart` sets."""
        name, _, retries = policy.partition(":")
        body = {"RestartPolicy": {"Name": name, "MaximumRetryCount": int(retries or 0)}}
        await self._call("POST", container_id, "/update", body=body, blames_request=True)

    async def stop(self, container_id: str, grace_s: float) -> None:
        """Stop a container with its own signal, and wait for its end."""
        client = EngineClient(self._socket_path, answer_timeout_s=grace_s + _RESPONSE_TIMEOUT_S)
        try:
            query = {"t": str(math.ceil(grace_s))}
            await self._call("POST", container_id, "/stop", client, query=query)
        finally:
            client.close()

    async def kill(self, container_id: str) -> None:
        """End a container at once; that also suspends its restart policy."""
        await self._call("POST", container_id, "/kill")

    async def rename(self, container_id: str, name: str) -> None:
        """Give a container a name that no other one has."""
        await self._call("POST", container_id, "/rename", query={"name": name})

    async def follow_starts(self) -> AsyncGenerator[None]:
        """Yield once the stream is open, and whenever a container with Compose's label starts."""
        filters = {"type": ["container"], "event": ["start"], "label": [LABEL_COMPOSE_PROJECT]}
        async with self._client.stream(
            "GET", "/events", query={"filters": json.dumps(filters)}
        ) as events:
            yield
            while await events.read_line():
                yield

    async def start(self, container_id: str) -> None:
        """Start a container, unless it runs."""
        await self._call("POST", container_id, "/start", blames_request=True)

    async def remove(self, container_id: str) -> None:
        """Remove a stopped container, and keep its anonymous volumes."""
        await self._call("DELETE", container_id, "")

    async def create(self, name: str, body: EngineJson) -> str:
        """Create a container, and return its id."""
        created = await self._client.call(
            "POST", "/containers/create", query={"name": name}, body={**body}, blames_request=True
        )
        return str(created["Id"])

    @contextlib.asynccontextmanager
    async def export(self, container_id: str) -> AsyncIterator[AsyncIterator[bytes]]:
        """Read a container's files, without those of its mounts, as a tar stream."""
        async with self._client.stream("GET", f"/containers/{container_id}/export") as stream:
            if stream.status >= 400:
                raise EngineApiError(stream.status, await stream.read_error_message())
            yield stream.iter_body()

    async def unpack(self, container_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Unpack a tar stream at a container's root; a file may replace a directory."""
        async with self._client.stream(
            "PUT",
            f"/containers/{container_id}/archive",
            query={"path": "/"},
            headers={"Content-Type": "application/x-tar"},
            upload=chunks,
        ) as stream:
            if stream.status >= 400:
                raise EngineApiError(stream.status, await stream.read_error_message())

    async def inspect_network(self, name: str) -> EngineJson | None:
        """Return a network's description; None: it does not exist."""
        try:
            details: EngineJson = await self._client.call(
                "GET", f"/networks/{quote_path_segment(name)}"
            )
        except EngineApiError as error:
            if error.status != 404:
                raise
            return None
        return details

    async def create_network(self, body: EngineJson) -> None:
        """Create a network."""
        await self._client.call("POST", "/networks/create", body={**body}, blames_request=True)

    async def remove_network(self, network_id: str) -> None:
        """Remove a network; the engine refuses one with running containers."""
        await self._client.call("DELETE", f"/networks/{network_id}", blames_request=True)

    async def connect(self, container_id: str, network: str, endpoint: EngineJson) -> None:
        """Add a network to a container."""
        path = f"/networks/{quote_path_segment(network)}/connect"
        body: dict[str, Any] = {"Container": container_id, "EndpointConfig": endpoint}
        await self._client.call("POST", path, body=body, blames_request=True)

    async def disconnect(self, container_id: str, network: str) -> None:
        """Take a network from a container."""
        path = f"/networks/{quote_path_segment(network)}/disconnect"
        await self._client.call("POST", path, body={"Container": container_id}, blames_request=True)

    def close(self) -> None:
        """End all connections."""
        self._client.close()

    async def _call(
        self,
        method: str,
        container_id: str,
        suffix: str,
        client: EngineClient | None = None,
        **options: Any,
    ) -> Any:
        """Send a request about a container; one that does not exist gives None."""
        path = f"/containers/{quote_path_segment(container_id)}{suffix}"
        try:
            return await (client or self._client).call(method, path, **options)
        except EngineApiError as error:
            # A start also gets this status if a network of the container is missing.
            if error.status != 404 or suffix == "/start":
                raise
        return None
