"""Each Docker API call is routed to the cluster or to the local engine."""

from __future__ import annotations

import pytest

from dray.docker_api.core.routes import ClusterEndpoint, route_request
from dray.errors import InvalidRequest


@pytest.mark.parametrize(
    ("method", "uri", "call", "name"),
    [
        ("GET", "/_ping", ClusterEndpoint.PING, ""),
        ("HEAD", "/_ping", ClusterEndpoint.PING, ""),
        ("GET", "/v1.41/services", ClusterEndpoint.SERVICES, ""),
        ("GET", "/services/shop_web", ClusterEndpoint.SERVICE, "shop_web"),
        ("GET", "/v1.52/services/a%20b/logs?follow=1", ClusterEndpoint.SERVICE_LOGS, "a b"),
        ("GET", "/v1.44/tasks/abc/logs", ClusterEndpoint.TASK_LOGS, "abc"),
        ("GET", "/v1.44/networks/create", ClusterEndpoint.NETWORK, "create"),
        ("POST", "/v1.44/networks/create", ClusterEndpoint.NETWORK_CREATE, ""),
        ("DELETE", "/v1.44/networks/n", ClusterEndpoint.NETWORK_REMOVE, "n"),
        ("POST", "/v1.44/services/a/update?version=7", ClusterEndpoint.SERVICE_UPDATE, "a"),
    ],
)
def test_swarm_calls_are_routed_to_the_cluster(
    method: str, uri: str, call: ClusterEndpoint, name: str
) -> None:
    """With and without a version, and with the name that the path holds."""
    found = route_request(method, uri)
    assert (found.endpoint, found.object_name, found.unsupported_hint) == (call, name, "")


@pytest.mark.parametrize(
    ("method", "uri"),
    [
        ("GET", "/v1.41/containers/json"),
        ("POST", "/v1.41/containers/abc/attach?stream=1"),
        ("POST", "/build"),
        ("POST", "/session"),
        ("GET", "/volumes"),
        ("POST", "/networks/prune"),
        ("GET", "/services/"),
        ("GET", "/v1/services"),
        ("GET", "//services"),
        ("OPTIONS", "*"),
    ],
)
def test_other_calls_are_routed_to_the_engine(method: str, uri: str) -> None:
    """Also what is in no version of the API: the engine says so."""
    found = route_request(method, uri)
    assert (found.endpoint, found.unsupported_hint, found.uri) == (None, "", uri)


def test_an_unsupported_call_names_an_alternative() -> None:
    """Nobody is left with a refusal alone."""
    found = route_request("POST", "/v1.41/swarm/init")
    assert found.endpoint is None
    assert "dray init" in found.unsupported_hint


def test_query_flags_timestamps_and_the_api_version_are_parsed_as_in_docker() -> None:
    """Switches are on unless they say no; times have fractions, and 0 is none."""
    found = route_request(
        "GET", "/v1.41/tasks/a/logs?follow=1&stdout=True&stderr=0&since=17.5&until=0"
    )
    assert found.api_version == (1, 41)
    assert [found.get_query_flag(name) for name in ("follow", "stdout", "stderr", "tail")] == [
        True,
        True,
        False,
        False,
    ]
    assert (found.get_query_unix_s("since"), found.get_query_unix_s("until")) == (17.5, None)
    assert route_request("GET", "/info").api_version > (1, 52)
    for text in ("yesterday", "nan", "inf"):
        with pytest.raises(InvalidRequest):
            route_request("GET", f"/events?since={text}").get_query_unix_s("since")
