"""Waiting for nodes tolerates a temporarily unresponsive etcd or scheduler."""

from __future__ import annotations

import asyncio
import json
import ssl
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.errors import DeadlineExceeded, Unavailable
from dray.host import readdressing, setup
from dray.host.layout import HostLayout
from dray.host.store import address
from dray.host.supervision.services import ForegroundServiceManager
from dray.model import NodeCondition
from dray.tls import Tls
from dray.utils.http_client import Transport
from tests.support.builders import CLUSTER_ID, a_node


class Clock(SystemClock):
    """One that does not wait."""

    async def sleep(self, delay_s: float) -> None:
        """Let others run."""


class Client:
    """A client whose calls fail at first."""

    def __init__(self, *_: object, **__: object) -> None:
        self.failures = [DeadlineExceeded("no answer within 3 s"), Unavailable("etcd is away")]

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def list_nodes(self) -> object:
        """Fail, or say that all are there."""
        if self.failures:
            raise self.failures.pop()
        return SimpleNamespace(
            nodes=[SimpleNamespace(condition=NodeCondition.READY, record=a_node(1))]
        )


def test_waiting_for_nodes_to_rejoin_tolerates_a_slow_scheduler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its etcd gets another server meanwhile, and its calls take longer than they may."""
    layout, said = HostLayout(tmp_path), list[str]()
    own = setup.HostSetup(layout, ForegroundServiceManager(layout), said.append)
    own._steps.clock = Clock()
    monkeypatch.setattr(setup, "Client", Client)
    authority = CertificateAuthority.new(0.0).key.public_key()
    made = setup.CreatedCluster(CLUSTER_ID, "192.0.2.1", Tls(b"", b"", b""), authority)
    assert asyncio.run(own.wait_for_rejoined_nodes(made)) == ()
    assert said == ["1 of 1 nodes have certificates"]


def test_an_unstarted_etcd_member_is_omitted_from_the_peer_urls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another machine was joining when all got new addresses."""
    members = [{"name": "n1", "peerURLs": ["https://192.0.2.1:7405"]}, {"peerURLs": ["https://x"]}]
    response = b"HTTP/1.1 200 OK\r\n\r\n" + json.dumps(members).encode()
    peer = Transport(AsyncMock(), AsyncMock(side_effect=[response, b""]))
    context = SimpleNamespace(load_cert_chain=lambda *_: None)
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)
    monkeypatch.setattr(address, "connect", lambda *_: nullcontext(peer))
    found = asyncio.run(address._fetch_peer_urls_by_member(HostLayout(tmp_path), "127.0.0.1"))
    assert found == {"n1": ("https://192.0.2.1:7405",)}


def test_127_0_0_1_counts_as_this_host_but_127_0_0_77_does_not() -> None:
    """Linux lets programs bind all of 127.0.0.0/8, and others where it is told to."""
    assert readdressing._is_local_host("127.0.0.1")
    assert not readdressing._is_local_host("127.0.0.77")
