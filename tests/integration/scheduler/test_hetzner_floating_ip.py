"""The example for `on_entry_change`, with Hetzner's client library and a mock of its API."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
import sys
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from unittest.mock import AsyncMock, Mock
from urllib.parse import parse_qs, urlsplit

import pytest

from dray.scheduler.features.ingress.entry.command import HolderCommand
from dray.utils.http_client import Transport
from dray.utils.http_server import Response, serve_request
from dray.views import EntryDecision, EntryNode
from tests.support.builders import a_node, a_snapshot, node_id

SCRIPT = Path(__file__).parents[3] / "examples/hetzner/assign-floating-ip"


class Cloud:
    """The servers n1 and n2, and a floating IP that must be unassigned before it moves."""

    def __init__(self, server, action_status):
        self.server, self.action_status, self.writes = server, action_status, 0

    async def respond(self, request):
        """Handle one call of the API."""
        url, status = urlsplit(request.target.decode()), HTTPStatus.OK
        body = b"".join([chunk async for chunk in request.chunks(1_000)])
        self.writes += request.method == b"POST"
        error = {"code": "action_failed", "message": "no capacity"}
        reply = {"action": {"id": 1, "status": self.action_status, "error": error}}
        match url.path:
            case "/servers":
                reply = {"servers": [{"id": int(parse_qs(url.query)["name"][0][1:])}]}
            case "/floating_ips":
                reply = {"floating_ips": [{"id": 7, "server": self.server}]}
            case "/floating_ips/7/actions/assign" if self.server:
                status = HTTPStatus.UNPROCESSABLE_ENTITY
                reply = {"error": {"code": "floating_ip_assigned", "message": "", "details": {}}}
            case "/floating_ips/7/actions/assign":
                self.server = json.loads(body)["server"]
            case "/floating_ips/7/actions/unassign":
                self.server = None
        return Response(status, body=json.dumps(reply).encode())

    async def serve(self, reader, writer):
        """Handle one connection."""
        with contextlib.closing(writer):
            await serve_request(Transport.from_streams(reader, writer), self.respond, timeout_s=200)


class Idle(Exception):
    """The command's loop has begun to wait."""


async def move_to_second_node(cloud):
    """Run a leader's command while n1 is leaving, until it waits."""
    decision = EntryDecision((EntryNode(node_id(2)),), (EntryNode(node_id(1)),))
    snapshot = replace(a_snapshot([], {}, nodes=[a_node(1), a_node(2)]), entry_decision=decision)
    mirror = Mock(snapshot=snapshot, wait_update=AsyncMock(side_effect=Idle))
    clock = Mock(monotonic_s=lambda: 0.0, sleep=AsyncMock(side_effect=Idle))
    async with await asyncio.start_server(cloud.serve, "127.0.0.1", 0) as server:
        endpoint = f"HCLOUD_ENDPOINT=http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        argv = ["env", "-i", endpoint, "HCLOUD_TOKEN=test", sys.executable, str(SCRIPT), "web"]
        command = HolderCommand(shlex.join(argv), mirror, clock, Mock())
        with pytest.raises(Idle):
            await command.run()
    return command


@pytest.mark.parametrize(("server", "writes"), [(1, 3), (2, 0)], ids=["elsewhere", "in place"])
async def test_the_floating_ip_goes_to_the_holder(server, writes):
    """The call of a new leader changes nothing."""
    cloud = Cloud(server, "success")
    command = await move_to_second_node(cloud)
    assert (command.error, cloud.server, cloud.writes) == ("", 2, writes)
    assert command.possible_holders == {command.confirmed} == {node_id(2)}


async def test_a_failed_move_does_not_release_the_old_holder():
    """The API accepts the request, and its action fails afterwards."""
    command = await move_to_second_node(Cloud(None, "error"))
    assert "no capacity" in command.error
    assert "dray status" in command.describe_wait(node_id(1))
