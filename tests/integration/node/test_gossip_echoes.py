"""The kernel answers gossip's echo requests; without a raw socket nothing fails."""

from __future__ import annotations

import contextlib
import os
from functools import partial

import pytest

from dray.node.gossip.io.sockets import EchoSocket
from tests.lab.wait import wait_for


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has raw sockets")
def test_an_echo_reply_counts_once_and_only_for_its_requester() -> None:
    """Every raw socket gets a copy of every reply."""
    with (
        contextlib.closing(EchoSocket("127.0.0.1")) as one,
        contextlib.closing(EchoSocket("127.0.0.1")) as other,
    ):
        for host in ("127.0.0.2", "127.0.0.3"):
            one.send_echo_request(host)
            wait_for(partial(one.has_new_reply, host), "the reply")
            assert not one.has_new_reply(host)
            assert not other.has_new_reply(host)


@pytest.mark.parametrize(("own", "other"), [("::1", "::1"), ("127.0.0.1", "::1")])
def test_ipv6_peers_give_no_echo_replies(own: str, other: str) -> None:
    """Probes alone find the dead there."""
    with contextlib.closing(EchoSocket(own)) as echoes:
        echoes.send_echo_request(other)
        assert not echoes.has_new_reply(other)
