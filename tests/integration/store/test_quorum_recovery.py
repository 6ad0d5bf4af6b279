"""A server that goes on without the others has data on which later ones agree with it."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from dray.errors import Unavailable
from dray.host.store.address import _fetch_peer_urls_by_member
from dray.host.store.generation import rebuild_as_single_member
from dray.host.store.settings import peer_url
from tests.integration.store.etcd_cluster import asked, content, found, join, make_cluster, write
from tests.integration.store.etcd_host import machines
from tests.lab.wait import wait_for


def holds(file: Path, text: str) -> bool:
    """Return whether a text is anywhere in a file."""
    return text.encode() in file.read_bytes()


def test_quorum_recovery_on_a_killed_member_keeps_all_acknowledged_writes(tmp_path: Path) -> None:
    """Nothing is lost that it had answered for, though it has not noted the end of its log."""
    with machines(tmp_path, 3) as (first, second, third):
        found(first)
        make_cluster(first)
        join(first, second)
        database = first.layout.etcd_data_directory / "member/snap/db"
        for key in ("/last", "/next"):  # etcd has committed a key when the file has a later one
            wait_for(partial(write, first, key), "both take writes")
            wait_for(partial(holds, database, key), "it is in the file")
        peers = asyncio.run(_fetch_peer_urls_by_member(first.layout, first.address))
        assert peers[first.name] == (peer_url(first.address),)
        first.kill()
        second.kill()

        assert rebuild_as_single_member(first.layout, first.name, first.address) == 2
        first.configure()
        first.start()
        wait_for(partial(write, first, "/alone"), "it takes writes", ignore=(Unavailable,))
        join(first, third)
        wait_for(
            lambda: content(third) == content(first), "both hold the same", ignore=(AssertionError,)
        )
        own = asked(third, "get", "/last", "/m", "--keys-only", "--consistency=s")
        assert own.split() == ["/last"]
        assert (first.layout.manager_directory / "etcd.before-readdress").is_dir()
