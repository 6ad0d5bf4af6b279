"""Defines ingress routes, which map host names and paths to services, and their request counts."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Final

from dray.model.keys import ServiceKey
from dray.model.values import StringMap
from dray.names import TaskId

DURATIONS_S: Final = (
    0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, math.inf,
)  # fmt: skip
"""Upper bounds of the buckets of the request latency histogram."""


class IngressScheme(enum.Enum):
    """How clients reach a route."""

    HTTPS = 1
    """On port 443; port 80 redirects to it."""
    HTTP = 2
    """On port 80, in clear text."""


@dataclass(frozen=True, slots=True)
class ForwardAuth:
    """A service that a route asks about each request; a status of 2xx admits the request.

    Attributes:
        service: "auth" in the route's project, or "sso/auth" in another.
        port: Port in its containers.
        path: Path and query to request; empty: "/".
        headers: Headers of its response that the route's service gets, and no client can set.
    """

    service: str
    port: int
    path: str = ""
    headers: tuple[str, ...] = ()

    def resolve_service(self, project: str) -> ServiceKey:
        """Return the service that is meant in a route of this project."""
        owner, _, name = self.service.rpartition("/")
        return ServiceKey(owner or project, name)


@dataclass(frozen=True, slots=True)
class IngressRoute:
    """A route from a host name and path to a service.

    Attributes:
        host: Host name, in lower case; "*.example.com" matches one additional label.
        port: Port in the service's containers.
        path: Path prefix, such as "/api"; empty: all. The longest match wins.
        scheme: HTTPS or HTTP.
        certificate: Secret of the project with a certificate and its key; empty: dray gets one.
        redirect_from: Further host names, which redirect to `host`.
        strip_path: Remove `path` from requests before forwarding them.
        users: Basic authentication: user names and bcrypt password hashes; empty: none is needed.
        headers: Headers added to every response.
        body_bytes_max: Longest body of a request; 0: any.
        timeout_s: How long the service may take to begin its response, seconds; 0: any time.
        sticky: Clients stay with one replica, by a cookie.
        compress: Compress responses for clients that accept it.
        grpc: The service speaks HTTP/2 in clear text, as servers of gRPC do.
        shared_with: Patterns of the other projects that may add routes below it.
        unavailable_page: HTML of the 503 response while the service is stopped or accepts no
            connections; empty: a plain page.
        allow: Addresses and networks (CIDR) of the clients that may pass; empty: all.
        forward_auth: The service that decides about each request; None: there is none.
    """

    host: str
    port: int
    path: str = ""
    scheme: IngressScheme = IngressScheme.HTTPS
    certificate: str = ""
    redirect_from: tuple[str, ...] = ()
    strip_path: bool = False
    users: StringMap = ()
    headers: StringMap = ()
    body_bytes_max: int = 0
    timeout_s: float = 0.0
    sticky: bool = False
    compress: bool = False
    grpc: bool = False
    shared_with: tuple[str, ...] = ()
    unavailable_page: str = ""
    allow: tuple[str, ...] = ()
    forward_auth: ForwardAuth | None = None

    @property
    def is_closed(self) -> bool:
        """Whether the route has an address list or forward authentication."""
        return bool(self.allow or self.forward_auth)

    @property
    def url(self) -> str:
        """The route as users write it: "https://shop.example.com/api"."""
        return f"{self.scheme.name.lower()}://{self.host}{self.path}"

    @property
    def hosts(self) -> tuple[str, ...]:
        """All host names that it claims."""
        return (self.host, *self.redirect_from)

    @property
    def claims(self) -> tuple[tuple[str, str], ...]:
        """Host names with the path that no other service may have."""
        return ((self.host, self.path), *((host, "") for host in self.redirect_from))


@dataclass(frozen=True, slots=True)
class RequestCounts:
    """Requests that have ended, by outcome.

    Attributes:
        requests: The number of all requests.
        errors: The requests that failed: a status of 5xx, a gRPC fault of the server, or no
            response.
        client_errors: The requests that neither failed nor succeeded, such as with a status of 4xx.
    """

    requests: int = 0
    errors: int = 0
    client_errors: int = 0

    @property
    def successes(self) -> int:
        """The requests that succeeded."""
        return self.requests - self.errors - self.client_errors

    def plus(self, other: RequestCounts) -> RequestCounts:
        """Return the sum of both."""
        return RequestCounts(
            self.requests + other.requests,
            self.errors + other.errors,
            self.client_errors + other.client_errors,
        )


@dataclass(frozen=True, slots=True)
class RouteRequests:
    """The request counters of a node's proxy for one route and task.

    The counters reset only when the node's daemon restarts.

    Attributes:
        service: The service.
        url: The route: "https://shop.example.com/api".
        task_id: The last upstream task tried; None: none, or one that is gone.
        requests: Requests that have ended.
        errors: The requests with a status of 5xx; 502 to 504 are the proxy's own when no task
            answers.
        durations: Latency histogram, one count per bucket of `DURATIONS_S`.
        silent_errors: Requests that failed without a status of 5xx: the client gave up before the
            response began, or the gRPC status names a fault of the server.
        client_errors: Requests with a status of 4xx, or a gRPC status that blames the client.
    """

    service: ServiceKey
    url: str
    task_id: TaskId | None = None
    requests: int = 0
    errors: int = 0
    durations: tuple[int, ...] = ()
    silent_errors: int = 0
    client_errors: int = 0
