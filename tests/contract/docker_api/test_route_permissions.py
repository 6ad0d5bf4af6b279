"""Every Docker API route, for every kind of caller, before and after its user is removed."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from dray.docker_api import gate
from dray.docker_api.core import engine_reads, routes
from dray.views import Role, User
from tests.contract.docker_api.callers import CALLERS, serve_caller
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.recording_engine import EngineDouble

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
        POST /networks/{}/connect, POST /networks/{}/disconnect,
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


def test_the_table_has_every_route() -> None:
    """A route that dray serves, or passes on for a read-only caller, needs a row."""
    served = {f"{method} {path}" for method, path, _ in routes._ROUTES}
    passed_on = {f"GET {path}".replace("{image}", "{}") for path in engine_reads.READABLE_PATHS}
    assert (served | passed_on) - OUTCOMES.keys() == set()


@pytest.mark.slow
@pytest.mark.parametrize("caller", CALLERS)
async def test_routes_follow_the_access_table_until_the_user_is_removed(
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
async def test_open_streams_end_within_five_seconds_when_their_user_loses_access(
    caller: str,
    afterwards: User | None,
    listener: socket.socket,
    engine: EngineDouble,
    tmp_path: Path,
) -> None:
    """Those of the cluster, of the engine, and of both."""
    assert gate._CACHE_TTL_S + gate._RECHECK_INTERVAL_S < 5  # a stopwatch would measure the load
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
        async with asyncio.timeout(HANG_TIMEOUT_S):
            for reader in readers:
                await reader.read()
