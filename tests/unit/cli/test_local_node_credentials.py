"""The local node is changed with whichever credentials its cluster accepts."""

from __future__ import annotations

import contextlib
import io
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dray.addresses import HostPort
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.nodes import deregistration as registry
from dray.errors import NotFound, PermissionDenied, Unavailable, UsageError
from dray.tls import TlsFiles

OWN, PERSONS = HostPort("192.0.2.1", 7400), HostPort("192.0.2.9", 7400)


@dataclass
class Node:
    """What the daemon's files say."""

    node_id: str = "node"
    cluster_id: str = "ours"
    schedulers: tuple[HostPort, ...] = (OWN,)
    tls: TlsFiles | None = field(default_factory=lambda: TlsFiles(*map(Path, ("c", "k", "a"))))
    is_insecure: bool = False


class FakeClient:
    """A cluster that says who it is, and whether it lets the caller drain nodes."""

    def __init__(self, cluster_id: str = "ours", refusal: Exception | None = None) -> None:
        self._cluster_id = cluster_id
        self._refusal = refusal

    async def get_cluster_info(self) -> Any:
        """Return its id."""
        return SimpleNamespace(cluster=SimpleNamespace(cluster_id=self._cluster_id))

    async def update_node(self, node: str, write: Any, **_: object) -> None:
        """Refuse, or change nothing."""
        assert write.dry_run
        if self._refusal is not None:
            raise self._refusal


@pytest.mark.parametrize(
    ("clusters", "tried"),
    [
        ({OWN: FakeClient()}, [OWN]),
        ({OWN: FakeClient(refusal=NotFound("removed by an earlier run"))}, [OWN]),
        (
            {OWN: FakeClient(refusal=PermissionDenied("a node")), PERSONS: FakeClient()},
            [OWN, PERSONS],
        ),
        ({PERSONS: FakeClient()}, [OWN, PERSONS]),
        ({PERSONS: FakeClient("theirs")}, [OWN, PERSONS, None]),
        ({}, [OWN, PERSONS, None]),
    ],
    ids=["daemon's", "removed", "person's", "daemon's is away", "another cluster", "nobody"],
)
async def test_open_registered_node_tries_the_daemons_credentials_before_the_users(
    clusters: dict[HostPort, FakeClient],
    tried: list[HostPort | None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The daemon's own way goes first, and the person's context does not count there."""
    seen: list[HostPort | None] = []

    @contextlib.asynccontextmanager
    async def connected(context: Context) -> AsyncIterator[FakeClient]:
        (host,) = context.settings.hosts
        assert (context.settings.problem is None) == (host == OWN)
        assert (context.settings.tls_cert is not None) == (host == OWN)
        seen.append(host)
        if host not in clusters:
            raise Unavailable("nobody answers")
        yield clusters[host]

    monkeypatch.setattr(registry, "open_client", connected)
    settings = CliSettings(hosts=(PERSONS,), problem=UsageError("a context that is gone"))
    context = Context(settings, io.StringIO(), io.StringIO())
    async with registry.open_registered_node(context, Node()) as found:
        if found is None:
            seen.append(None)
    assert seen == tried
    async with registry.open_registered_node(context, Node(node_id="")) as found:
        assert found is None


@pytest.mark.parametrize("users_cluster", ["ours", "theirs"])
async def test_a_forced_removal_probes_nothing_and_spares_other_clusters(
    users_cluster, monkeypatch
):
    """Another cluster would not find the node, which must not count as its removal."""
    client = FakeClient(users_cluster, refusal=AssertionError("a probe"))
    client.remove_node = AsyncMock()

    @contextlib.asynccontextmanager
    async def connected(context):
        if context.settings.hosts == (OWN,):
            raise Unavailable("no quorum")
        yield client

    monkeypatch.setattr(registry, "open_client", connected)
    context = Context(CliSettings(hosts=(PERSONS,)), io.StringIO(), io.StringIO())
    is_ours = users_cluster == "ours"
    with contextlib.nullcontext() if is_ours else pytest.raises(Unavailable, match="no quorum"):
        await registry.remove_node_by_force(context, Node())
    assert client.remove_node.called == is_ours
