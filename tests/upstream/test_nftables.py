"""Large services and client addresses work with the nftables of each Debian release."""

from __future__ import annotations

import pytest

from dray.machine.tools import run_tool
from dray.node.network.linux import firewall, nft
from dray.utils.programs import start_program
from tests.integration.network.client_addresses import (
    check_client_addresses,
    check_ipv6_client_addresses,
)
from tests.integration.network.large_service import check_scaling
from tests.lab import releases


@pytest.fixture(params=releases.SUITES, autouse=True)
def _nftables(request, monkeypatch):
    """Use the nftables of a release."""
    root = releases.root_of(request.param)
    [loader] = root.glob("usr/lib/*-linux-gnu/ld-linux-*.so.?")
    prefix = (str(loader), "--library-path", str(loader.parent))
    version = run_tool(*prefix, str(root / "usr/sbin/nft"), "--version")
    monkeypatch.setattr(firewall, "run_tool", lambda *_, **__: version)
    monkeypatch.setattr(
        nft, "start_program", lambda command, **rest: start_program((*prefix, *command), **rest)
    )


@pytest.mark.timeout(600)
def test_a_large_service_is_balanced_evenly_with_each_releases_nftables():
    """Some releases accept a list and swap the bytes of its keys, which only traffic shows."""
    check_scaling()


@pytest.mark.timeout(600)
def test_client_addresses_are_kept_with_each_releases_nftables(tmp_path):
    """The same could happen to the map of conntrack zones."""
    check_client_addresses()
    check_ipv6_client_addresses(tmp_path)
