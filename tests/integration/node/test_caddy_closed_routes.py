"""A real proxy lets only admitted requests through a route with `allow` or `forward_auth`."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import pytest

from dray.cli.views.access_log import AccessLogFormatter
from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.cluster.route_locks import lock_route
from dray.model import ForwardAuth, IngressRoute, IngressScheme
from dray.node.features.ingress.core import caddy, restrictions
from dray.views import LogLine, RouteStatus
from tests.integration.node.caddy_routes import BALANCER, CLIENT, REPLICA
from tests.lab.ports import free_port
from tests.support.builders import a_slot, task_id
from tests.support.servers.caddy import (
    SERVICE,
    SESSION,
    AuthService,
    Replica,
    run_proxy,
    send_request,
    wait_until,
)

FRIEND, STRANGER = "127.0.1.7", "127.0.2.7"
WEBSOCKET = ("Connection: Upgrade", "Upgrade: websocket")
PASSWORD_HASH = "$2b$04$w4hwZIFLGMrbiCuy/Nyt..jkbpSxiejSfl4oD3ahzdNztYETLK7t."  # of "secret"
PASSWORD = "Authorization: Basic YW5uOnNlY3JldA=="


def _build_route(port, path="", host="b.test", **options):
    return IngressRoute(host, port, path, **{"scheme": IngressScheme.HTTP, **options})


def _build_config(*routes, **options):
    targets = (IngressTarget(SERVICE, REPLICA, route, auth_vip=REPLICA) for route in routes)
    return IngressConfig(tuple(targets), thumbprint="key", **options)


@contextlib.asynccontextmanager
async def serve(program, directory, config):
    """Yield the routes' service, and a function that sends a request through the proxy."""
    async with (
        Replica(REPLICA, config.targets[0].route.port) as replica,
        run_proxy(program, config, directory, [REPLICA]) as proxy,
    ):

        async def send(url, *headers, source=STRANGER, **options):
            port = proxy.ports[url.partition(":")[0]]
            return await send_request(port, url, *headers, source=source, **options)

        yield replica, send


async def read_refusals(directory, config, count):
    """Return the reasons in the access log, as `dray logs --access` words them."""
    routes = [RouteStatus(SERVICE, target.route) for target in config.targets]

    def read():
        formatter = AccessLogFormatter(routes, lambda _: True)
        log = (directory / "access.log").read_bytes().splitlines()
        texts = (formatter.format_line(LogLine(task_id(1), a_slot(1), 1, 7, line=x)) for x in log)
        return [text.partition("refused: ")[2].strip() for text in texts if "refused: " in text]

    async def is_complete():
        return len(await asyncio.to_thread(read)) >= count

    await wait_until(is_complete)
    return await asyncio.to_thread(read)


async def test_an_address_list_judges_the_real_client(caddy_program: str, tmp_path: Path) -> None:
    """That is the peer, or the last entry of X-Forwarded-For that is no trusted proxy."""
    allow = ("127.0.1.0/24", "127.0.0.0/24", "198.51.100.0/28", "2001:db8:7::/52")
    config = _build_config(
        _build_route(free_port(), host="a.test", scheme=IngressScheme.HTTPS, allow=allow),
        trusted_proxies=(f"{BALANCER}/32", "10.9.0.0/16", "fd00:9::/32"),
    )
    url = "https://a.test/"
    async with serve(caddy_program, tmp_path, config) as (replica, send):
        assert (await send(url, f"X-Forwarded-For: {FRIEND}")).status == 403
        assert (await send(url, source=BALANCER)).status == 403  # although it is in the list
        assert (await send(url, *WEBSOCKET)).status == 403
        assert not replica.requests
        assert await read_refusals(tmp_path, config, 3) == [
            f"{STRANGER} is not in allow",
            "the load balancer has named no client",
            f"{STRANGER} is not in allow",
        ]
        assert (await send(url, "X-Forwarded-For: 192.0.2.1", source=FRIEND)).status == 200
        assert (await send(url, *WEBSOCKET, source=FRIEND)).status == 101
        assert (await send("http://a.test/.well-known/acme-challenge/x")).body == b"x.key"
        expected = {
            CLIENT: 200,
            f"{CLIENT}:4711": 200,
            f"::ffff:{CLIENT}": 200,
            f"192.0.2.1, {CLIENT}": 200,
            f"{CLIENT}, 10.9.1.1:80, [fd00:9::1]:80,fd00:9::2": 200,
            "2001:db8:7:fff::1": 200,
            "[2001:DB8:7::1]:4711": 200,
            "2001:db8:7:1000::1": 403,
            "2001:db8::7:0:1": 403,
            "198.51.100.70": 403,
            f"{CLIENT}, 192.0.2.1": 403,
            f"{CLIENT}, 192.0.2.1, 10.9.1.1": 403,
            f"{CLIENT}, unknown": 403,
            f"{CLIENT}, unknown, 10.9.1.1": 403,
            f"{CLIENT},": 403,
            f"{CLIENT} 192.0.2.1": 403,
            f"{CLIENT}\r\nX-Forwarded-For: 192.0.2.1": 403,  # the balancer adds a line
            f"{CLIENT}{{x\r\nX-Forwarded-For: 192.0.2.1}}": 403,
            BALANCER: 403,
            "": 403,
        }
        for scheme in ("https", "http"):
            statuses = {}
            for value in expected:
                headers = (f"X-Forwarded-For: {value}", "X-Forwarded-Proto: https")
                response = await send(f"{scheme}://a.test/", *headers, source=BALANCER)
                statuses[value] = response.status
            assert statuses == expected


CLOSED_PATH_SPELLINGS = (
    *("/app/admin", "/app/admin/", "/app/admin/x?y", "/app/admin?x", "/APP/Admin", "/app/admin#x"),
    *("//app/admin", "/app//admin", "///app///admin//", "/app/admin//x"),
    *("/./app/admin", "/app/./admin", "/x/../app/admin", "/../app/admin", "/app/admin/."),
    *("/app/admin/..", "/app/admin/../x", "/app/admin/open/../x", "/app/admin/x/../open"),
    *("/%61pp/%41dmin", "/app%2fadmin", "/app%2Fadmin%2Fx", "/x/%2e%2e/app/admin"),
    *("/x%2f..%2fapp/admin", "/app/admin/%2e%2e/x", "/app/admin/open/.%2e/x", "/app/%2e/admin"),
    *("/app;x/admin", "/app/admin;x=1", "/app/admin;/x", "/;/app/admin", "/app/;x/admin"),
    *("/x/..;/app/admin", "/app/.;/admin", "/app/admin/open/..;/x", "/app/admin%3Bx"),
    *(
        "/app\\admin",
        "/app%5cadmin",
        "/app/admin\\x",
        "/x\\..\\app\\admin",
        "/app/admin/open/..\\x",
    ),
    *("/app/admin.", "/app/admin%20", "/app/admin%00", "/app/admin%00.png", "/app/admin%09"),
    *("/app/admin%0a", "/app/admin/%0a", "/app/admin/%ff", "/app/admin/{x}", "/{/..;/app/admin/}"),
    *("/app./admin", "/app/admin./x", "/app/admin%20/x"),
)
HOST_SPELLINGS = ("B.TEST", "b.test.", "b.test:80", "b.test:1", "b.test.:80", "b.test:", "[b.test]")


@pytest.mark.parametrize("shared_from", [1, 100])
async def test_no_spelling_reaches_a_closed_path(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_from: int
) -> None:
    """The routes above and below it, and the wildcard, lead to the same service."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", shared_from)
    port = free_port()
    config = _build_config(
        _build_route(port),
        _build_route(port, host="*.test"),
        _build_route(port, "/app/admin", allow=(FRIEND,)),
        _build_route(port, "/app/admin/open"),
    )
    async with serve(caddy_program, tmp_path, config) as (replica, send):
        urls = [f"http://b.test{path}" for path in CLOSED_PATH_SPELLINGS]
        urls += [f"http://{host}/app/admin" for host in HOST_SPELLINGS]
        statuses = {url: (await send(url)).status for url in urls}
        assert {url for url, status in statuses.items() if status not in (400, 403, 404)} == set()
        assert not replica.requests
        for path in ("/", "/app", "/app/administer", "/app/admin/open/x", "/a%2Fb//..c/.d?../"):
            assert (await send(f"http://b.test{path}")).status == 200, path
        assert (await send("http://b.test/app/admin/x", source=FRIEND)).status == 200


async def test_forward_authentication_passes_on_only_the_services_identity(
    caddy_program: str, tmp_path: Path
) -> None:
    """It is asked after the address list, and before the password."""
    port, auth_port = free_port(), free_port()
    auth = ForwardAuth("sso/auth", auth_port, "/check", ("remote-user", "Remote-Groups"))
    config = _build_config(
        _build_route(port, "/admin", forward_auth=auth, strip_path=True),
        _build_route(
            port, "/both", forward_auth=auth, allow=(FRIEND,), users=(("ann", PASSWORD_HASH),)
        ),
        _build_route(port),
    )
    names = ("Remote-User", "remote-groups", "Remote_User", "REMOTE_GROUPS", "Remote.User")
    forged = [f"{name}: root" for name in (*names, "X-Forwarded-Uri", "X-Original-URL")]
    forged += ["X-Real-IP: root", "X-Forwarded-Host: root", "Connection: remote-user, X-Real-IP"]

    def get_identity(request):
        return {name: text for name, text in request.headers.items() if name.startswith("remote")}

    async with (
        AuthService(REPLICA, auth_port) as service,
        serve(caddy_program, tmp_path, config) as (replica, send),
    ):
        refused = await send("http://b.test/admin/x", *forged)
        assert (refused.status, refused.headers["location"], refused.body) == (302, "/login", b"no")
        assert (await send("http://b.test/admin", *WEBSOCKET)).status == 302
        assert (await send("http://b.test/both", SESSION, PASSWORD)).status == 403
        assert (await send("http://b.test/both", PASSWORD, source=FRIEND)).status == 302
        assert (await send("http://b.test/both", SESSION, source=FRIEND)).status == 401
        assert not replica.requests
        assert (await read_refusals(tmp_path, config, 4))[0] == "forward_auth has not admitted it"

        assert (await send("http://b.test/admin/x?a=b", SESSION, *forged, body=b"hi")).body == b"ok"
        asked, passed = service.requests[-1], replica.requests[-1]
        assert (asked.start_line, asked.body) == ("GET /check HTTP/1.1", b"")
        assert "root" not in asked.headers.values()
        about = [asked.headers[f"x-forwarded-{name}"] for name in ("method", "host", "uri", "for")]
        assert about == ["POST", "b.test", "/admin/x?a=b", STRANGER]
        assert (passed.start_line, passed.body) == ("POST /x?a=b HTTP/1.1", b"hi")
        assert get_identity(passed) == {"remote-user": "ann"}
        assert "other" not in passed.headers

        assert (await send("http://b.test/admin", SESSION, *WEBSOCKET)).status == 101
        assert get_identity(replica.requests[-1]) == {"remote-user": "ann"}
        assert (await send("http://b.test/both", SESSION, PASSWORD, source=FRIEND)).status == 200
        assert (await send("http://b.test/", *forged)).status == 200
        assert get_identity(replica.requests[-1]) == {}  # the service cannot tell the routes apart


async def test_a_slow_or_missing_authentication_service_admits_nobody(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client gets the 503 page, and the log has the reason."""
    monkeypatch.setattr(restrictions, "AUTH_CONNECT_TIMEOUT_S", 1)
    monkeypatch.setattr(restrictions, "AUTH_RESPONSE_TIMEOUT_S", 0.2)
    auth_port = free_port()
    config = _build_config(_build_route(free_port(), forward_auth=ForwardAuth("auth", auth_port)))
    async with serve(caddy_program, tmp_path, config) as (replica, send):
        async with AuthService(REPLICA, auth_port):
            assert (await send("http://b.test/", "Cookie: session=slow")).status == 503
        assert (await send("http://b.test/", SESSION)).status == 503
        assert not replica.requests
        reason = "the service of forward_auth is down or slow"
        assert await read_refusals(tmp_path, config, 2) == [reason, reason]


async def test_a_failure_of_the_admitted_request_is_not_blamed_on_authentication(
    caddy_program: str, tmp_path: Path
) -> None:
    """Nor is the request sent, or checked, a second time."""
    auth_port = free_port()
    config = _build_config(_build_route(free_port(), forward_auth=ForwardAuth("auth", auth_port)))
    async with (
        AuthService(REPLICA, auth_port) as service,
        serve(caddy_program, tmp_path, config) as (replica, send),
    ):
        assert (await send("http://b.test/crash", SESSION)).status == 502
        assert len(service.requests) == len(replica.requests) == 1


async def test_a_route_that_has_lost_its_restriction_admits_nobody(
    caddy_program: str, tmp_path: Path
) -> None:
    """This is the route that an earlier release decodes."""
    port = free_port()
    closed = _build_route(port, "/admin", allow=(FRIEND,), users=(("ann", PASSWORD_HASH),))
    config = _build_config(replace(lock_route(closed), allow=()), _build_route(port))
    async with serve(caddy_program, tmp_path, config) as (replica, send):
        # No password, and "ann:secret". Each unknown name costs Caddy a second.
        for text in ("", "YW5uOnNlY3JldA=="):
            header = f"Authorization: Basic {text}"
            assert (await send("http://b.test/admin", header, source=FRIEND)).status == 401
        assert not replica.requests
        assert (await send("http://b.test/")).status == 200
