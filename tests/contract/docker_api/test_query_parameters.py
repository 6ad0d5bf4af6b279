"""Query parameters mean what they mean to Docker's own router."""

from __future__ import annotations

import socket
from urllib.parse import quote

from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service
from tests.support.fakes.recording_engine import EngineDouble


async def test_a_service_update_rolls_back_only_with_rollback_previous(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """CLI 29 sends `rollback=none` with every update; a refused request changes nothing."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            await client.apply_project(project_of(a_service("web")))
        for query, sent, expected_status, expected in (
            ("version=1", "web:2", 200, "web:2"),
            ("version=2&rollback=none&registryAuthFrom=spec", "web:3", 200, "web:3"),
            ("version=3&rollback=true", "web:4", 400, "web:3"),
            ("version=3&registryAuthFrom=file", "web:4", 400, "web:3"),
            ("rollback=none", "web:4", 400, "web:3"),
            ("version=2", "web:4", 409, "web:3"),
            ("version=03&version=9&rollback=previous", "web:4", 200, "web:2"),
        ):
            spec = (await call_api(path, "GET", "/services/shop_web"))[1]["Spec"]
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = sent
            status, _ = await call_api(path, "POST", f"/services/shop_web/update?{query}", spec)
            spec = (await call_api(path, "GET", "/services/shop_web"))[1]["Spec"]
            image = spec["TaskTemplate"]["ContainerSpec"]["Image"]
            assert (status, image) == (expected_status, expected), query


async def test_read_parameters_are_parsed_and_invalid_values_refused(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """An invalid value is refused, not answered with an empty list."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        async with made.client() as client:
            await client.apply_project(project_of(a_service("web")))
        for uri in (
            "/services?status=yes",
            "/services/shop_web?insertDefaults=no",
            "/networks/bridge?verbose=2",
            "/events?since=20&until=10",
            "/nodes?filters=" + quote('{"role":["boss"]}'),
            "/tasks?filters=" + quote('{"desired-state":["up"]}'),
        ):
            assert (await call_api(path, "GET", uri))[0] == 400, uri
        for uri, has_status in (
            ("/services?status=t", True),
            ("/services?status=f&filters=null", False),
            ("/v1.40/services?status=1", False),
        ):
            (service,) = (await call_api(path, "GET", uri))[1]
            assert ("ServiceStatus" in service) is has_status, uri
