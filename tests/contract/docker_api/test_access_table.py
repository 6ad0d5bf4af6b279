"""Every Docker API route, for every kind of caller, before and after its user is removed."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.files import write_certificate
from dray.access.identity import IdentityKind
from dray.cli.settings import CliSettings
from dray.client import Client
from dray.clock import SystemClock
from dray.docker_api import gate
from dray.docker_api.core import engine_reads, routes
from dray.model import ConfigSpec, NetworkSpec, SecretSpec
from dray.tls import TlsFiles
from dray.views import Role, User
from tests.builders import a_service, a_slot, a_task, node_id, task_id
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.contract.client.test_for_tasks import service, shown_by
from tests.contract.docker_api.rig import serving
from tests.contract.docker_api.test_people import logged_in
from tests.engine_double import EngineDouble

# The columns of the table: a role, its project, and the service of a task that the user deployed.
CALLERS = {
    "admin": (Role.ADMIN, "", ""),
    "operator": (Role.OPERATOR, "", ""),
    "viewer": (Role.VIEWER, "", ""),
    "deployer": (Role.DEPLOYER, "shop", ""),
    "other deployer": (Role.DEPLOYER, "blog", ""),
    "tenant": (Role.TENANT, "shop", ""),
    "other tenant": (Role.TENANT, "blog", ""),
    "admin's task": (Role.ADMIN, "", "all"),
    "admin's :ro task": (Role.ADMIN, "", "ask"),
    "deployer's task": (Role.DEPLOYER, "shop", "all"),
    "deployer's :ro task": (Role.DEPLOYER, "shop", "ask"),
    "tenant's task": (Role.TENANT, "shop", "all"),
    "tenant's :ro task": (Role.TENANT, "shop", "ask"),
    "other tenant's task": (Role.TENANT, "blog", "all"),
}
# +: served, E: passed to the engine, -: refused, ?: not found, U: unsupported.
# The objects belong to the project shop. Rows run in order, so removals come last.
TABLE = {
    "+++ ++ ++ ++ ++ +++": """
        GET /_ping, HEAD /_ping, GET /version, GET /info, GET /events, GET /swarm, GET /nodes,
        GET /nodes/{}, GET /services, GET /tasks, GET /networks, GET /secrets, GET /configs""",
    "+++ ++ +? ++ ++ ++?": """
        GET /services/{}, GET /services/{}/logs, GET /tasks/{}, GET /tasks/{}/logs,
        GET /networks/{}, GET /secrets/{}, GET /configs/{}""",
    "UUU UU UU UU UU UUU": "GET /swarm/unlockkey",
    "UUU UU UU U- U- U-U": """
        POST /swarm/init, POST /swarm/join, POST /swarm/leave, POST /swarm/update,
        POST /swarm/unlock""",
    "UUU UU U? U- U- U-?": "POST /networks/{}/connect, POST /networks/{}/disconnect",
    "+-- +- +- +- +- +--": """
        POST /services/create, POST /networks/create, POST /secrets/create, POST /configs/create""",
    "+-- +- +? +- +- +-?": """
        POST /services/{}/update, POST /secrets/{}/update, POST /configs/{}/update,
        DELETE /services/{}, DELETE /networks/{}, DELETE /secrets/{}, DELETE /configs/{}""",
    "++- -- -- +- -- ---": "POST /nodes/{}/update, DELETE /nodes/{}",
    "EEE EE -- EE EE ---": """
        GET /containers/json, GET /containers/{}/json, GET /containers/{}/logs,
        GET /containers/{}/stats, GET /containers/{}/top, GET /containers/{}/changes,
        GET /images/json, GET /images/{}/json, GET /images/{}/history, GET /volumes,
        GET /volumes/{}, GET /plugins, GET /plugins/{}/json, GET /system/df,
        GET /distribution/{}/json""",
    "E-- EE -- E- E- ---": """
        GET /containers/{}/archive, HEAD /containers/{}/archive, PUT /containers/{}/archive,
        GET /containers/{}/export, GET /containers/{}/attach/ws, POST /containers/{}/attach,
        POST /containers/create, POST /containers/prune, POST /containers/{}/start,
        POST /containers/{}/stop, POST /containers/{}/restart, POST /containers/{}/kill,
        POST /containers/{}/pause, POST /containers/{}/unpause, POST /containers/{}/wait,
        POST /containers/{}/update, POST /containers/{}/rename, POST /containers/{}/resize,
        POST /containers/{}/exec, DELETE /containers/{}, GET /containers/{}/checkpoints,
        POST /exec/{}/start, POST /exec/{}/resize, GET /exec/{}/json, GET /images/get,
        GET /images/{}/get, GET /images/search, POST /images/create, POST /images/load,
        POST /images/prune, POST /images/{}/push, POST /images/{}/tag, DELETE /images/{},
        POST /commit, POST /build, POST /build/prune, POST /session, POST /grpc, POST /auth,
        POST /volumes/create, POST /volumes/prune, PUT /volumes/{}, DELETE /volumes/{},
        POST /networks/prune, GET /plugins/privileges, POST /plugins/pull,
        POST /plugins/create, POST /plugins/{}/enable, POST /plugins/{}/disable,
        POST /plugins/{}/upgrade, POST /plugins/{}/push, POST /plugins/{}/set, DELETE /plugins/{},
        GET /debug/pprof/heap, GET /added-by-a-later-engine""",
}
OUTCOMES = {
    route.strip(): dict(zip(CALLERS, cells.replace(" ", ""), strict=True))
    for cells, listed in TABLE.items()
    for route in listed.split(",")
}
OBJECTS = {
    "nodes": "n2",
    "services": "shop_web",
    "tasks": task_id(2),
    "networks": "shop_back",
    "secrets": "shop_key",
    "configs": "shop_page",
}
SHOP = replace(
    project_of(a_service("web"), a_service("db")),
    networks=(NetworkSpec("back", "shop_back"),),
    secrets=(SecretSpec("key", "shop_key", content=b"sesame"),),
    configs=(ConfigSpec("page", "shop_page", content=b"welcome"),),
)


def test_the_table_has_every_route() -> None:
    """A route that dray serves, or passes on for a read-only caller, needs a row."""
    served = {f"{method} {path}" for method, path, _ in routes._ROUTES}
    passed_on = {f"GET {path}".replace("{image}", "{}") for path in engine_reads.READABLE_PATHS}
    assert (served | passed_on) - OUTCOMES.keys() == set()


@dataclass
class Scene:
    """A socket that the user kim, or a task of hers, calls."""

    made: Cluster
    admin: Client
    engine: EngineDouble
    path: str

    async def build_request(self, route: str) -> tuple[str, bytes]:
        """Return the request line and the body of a valid call of a route."""
        method, path = route.split()
        kind = path.split("/")[1]
        name = OBJECTS.get(kind, "x1")
        body: dict[str, object] = {
            "Name": name if "{}" in path else "shop_new",
            "Labels": {"com.docker.stack.namespace": "shop", "changed": "yes"},
        }
        version = (await self.admin.get_project("shop")).project.revision if "upd" in path else 0
        if kind == "nodes":
            version = (await self.admin.list_nodes()).nodes[-1].revision
            body = {"Role": "worker", "Availability": "drain"}
        elif kind == "services":
            version, body["TaskTemplate"] = 1, {"ContainerSpec": {"Image": "web:2"}}
        elif kind == "networks":
            body["Driver"] = "overlay"
        else:
            body["Data"] = "bmV3"
        query = f"version={version}&stdout=1&force=1&until=1"
        line = f"{method} /v1.47{path.format(name)}?{query} HTTP/1.1"
        return line, json.dumps(body).encode() if method == "POST" else b""

    async def call(self, route: str) -> tuple[str, bytes]:
        """Return the outcome of a route in the table's notation, and the response."""
        line, body = await self.build_request(route)
        head = f"{line}\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(body)}\r\n"
        seen = len(self.engine.heads)
        reader, writer = await asyncio.open_unix_connection(self.path)
        writer.write(f"{head}Accept: table\r\n\r\n".encode() + body)
        response = await reader.readline()
        writer.write_eof()
        response += await reader.read()
        writer.close()
        if any(b"table" in head for head in self.engine.heads[seen:]):
            return "E", response
        status = int(response.split()[1])
        symbols = {403: "-", 404: "?", 501: "U"}
        return "+" if status < 300 else symbols.get(status, response.decode()), response


@asynccontextmanager
async def serve_caller(
    caller: str, listener: socket.socket, engine: EngineDouble, home: Path
) -> AsyncIterator[Scene]:
    """Serve the Docker API of a cluster with a CA, for one of `CALLERS`."""
    role, project, mounting = CALLERS[caller]
    user = User("kim", role, (project,) if project else ())
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=shown_by(authority, IdentityKind.USER, "root")) as admin,
    ):
        await with_nodes(made, 2)
        await admin.apply_project(SHOP)
        # She becomes a tenant afterwards, so that the socket needs no exception from the policy.
        await admin.set_user(replace(user, role=Role.DEPLOYER) if project else user)
        settings, tls = await logged_in(made, authority, user, home)
        tasks = [a_task(2, a_slot(1, "web"))]
        if mounting:
            part = project_of(service(mounting), name=project or "shop")
            async with made.client(tls=tls) as client:
                await client.apply_project(part, is_partial=True)
            tasks.insert(0, a_task(1, replace(a_slot(1, mounting), project=part.name)))
            files = TlsFiles(home / "cert", home / "key", home / "ca")
            node = shown_by(authority, IdentityKind.NODE, node_id(1))
            await asyncio.to_thread(write_certificate, files, node)
            settings = CliSettings(
                hosts=settings.hosts, tls_cert=files.cert, tls_key=files.key, tls_ca=files.ca
            )
        await admin.set_user(user)
        await made.assign({1: tasks})
        async with serving(
            listener,
            engine,
            settings=settings,
            is_read_only=mounting == "ask",
            for_task=task_id(1) if mounting else None,
        ) as path:
            yield Scene(made, admin, engine, path)


@pytest.mark.parametrize("caller", CALLERS)
async def test_routes_before_and_after_revocation(
    caller: str,
    listener: socket.socket,
    engine: EngineDouble,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nothing reaches the engine for a tenant, and every route refuses a removed user."""
    async with serve_caller(caller, listener, engine, tmp_path) as scene:
        results = {route: await scene.call(route) for route in OUTCOMES}
        expected = {route: row[caller] for route, row in OUTCOMES.items()}
        assert {route: outcome for route, (outcome, _) in results.items()} == expected
        assert bool(engine.heads) is ("tenant" not in caller)
        if "other tenant" in caller:
            assert not [text for cell, text in results.values() if cell == "+" and b"shop" in text]

        await scene.admin.remove_user("kim")
        engine.heads.clear()
        with monkeypatch.context() as patch:
            patch.setattr(gate, "_CACHE_TTL_S", 0.0)
            assert b"kim was removed" in (await scene.call("GET /_ping"))[1]
        assert [route for route in OUTCOMES if (await scene.call(route))[0] != "-"] == []
        assert not engine.heads


@pytest.mark.parametrize(
    ("caller", "afterwards"),
    [
        ("deployer's task", None),
        ("deployer's task", User("kim", Role.DEPLOYER, ("blog",))),
        ("admin", User("kim", Role.TENANT, ("blog",))),
    ],
    ids=["removed", "loses the project", "becomes a tenant"],
)
async def test_streams_end_within_five_seconds(
    caller: str,
    afterwards: User | None,
    listener: socket.socket,
    engine: EngineDouble,
    tmp_path: Path,
) -> None:
    """Those of the cluster, of the engine, and of both."""
    async with serve_caller(caller, listener, engine, tmp_path) as scene, AsyncExitStack() as stack:
        readers = []
        for line in (
            "GET /events HTTP/1.1",
            'GET /events?filters={"scope":["local"]} HTTP/1.1',
            "GET /services/shop_web/logs?stdout=1&follow=1 HTTP/1.1",
            "POST /exec/e1/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp",
            "POST /containers/c1/attach HTTP/1.1",
        ):
            reader, writer = await asyncio.open_unix_connection(scene.path)
            stack.callback(writer.close)
            writer.write(f"{line}\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            assert (await reader.readline()).split()[1] in (b"200", b"101")
            readers.append(reader)
        await (scene.admin.set_user(afterwards) if afterwards else scene.admin.remove_user("kim"))
        async with asyncio.timeout(5):
            for reader in readers:
                await reader.read()
