"""Large services are balanced with the nftables of each Debian release."""

from __future__ import annotations

import pytest

from dray.machine.tools import run_tool
from dray.node.network.linux import firewall, nft
from dray.utils.programs import start_program
from tests.integration.network.large_service import check_scaling
from tests.lab import releases


@pytest.mark.timeout(600)
@pytest.mark.parametrize("suite", releases.SUITES)
def test_a_large_service_is_balanced_evenly_with_each_releases_nftables(suite, monkeypatch):
    """Some releases accept a list and swap the bytes of its keys, which only traffic shows."""
    root = releases.root_of(suite)
    [loader] = root.glob("usr/lib/*-linux-gnu/ld-linux-*.so.?")
    prefix = (str(loader), "--library-path", str(loader.parent))
    version = run_tool(*prefix, str(root / "usr/sbin/nft"), "--version")
    monkeypatch.setattr(firewall, "run_tool", lambda *_: version)
    monkeypatch.setattr(
        nft, "start_program", lambda command, **rest: start_program((*prefix, *command), **rest)
    )
    check_scaling()
