"""Port arguments are parsed as in `kubectl port-forward`."""

from __future__ import annotations

import argparse

import pytest

from dray.cli.commands.port_forward import PortPair, parse_port_pair


@pytest.mark.parametrize(
    ("text", "meant"),
    [("8080:80", PortPair(8080, 80)), ("80", PortPair(80, 80)), (":80", PortPair(0, 80))],
)
def test_a_port_argument_parses_to_a_local_and_a_remote_port(text: str, meant: PortPair) -> None:
    """One number is the port on both sides."""
    assert parse_port_pair(text) == meant


@pytest.mark.parametrize("text", ["", "0", "80:", "65536:80", "a:80", "53/udp", "1:2:3", "²:80"])
def test_an_invalid_port_is_refused_with_an_example(text: str) -> None:
    """The message has an example."""
    with pytest.raises(argparse.ArgumentTypeError, match="write 8080:80"):
        parse_port_pair(text)
