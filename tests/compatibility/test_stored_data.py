"""What earlier releases stored in etcd, on nodes and on containers still reads the same."""

from __future__ import annotations

import json
from base64 import b64decode
from pathlib import Path
from typing import Final

import pytest

from dray.node.features.identity.clones import HostRecord, read_host_record
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.io.service import read_addresses
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import revert_service
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.store.core.releases import get_release_number, list_releases
from dray.scheduler.store.core.tables import StoreTables, decode_change
from dray.scheduler.store.interface import Change, Item
from tests.compatibility import stored_data_reader
from tests.support.builders import an_id

RELEASES: Final = sorted(file.parent for file in Path(__file__).parent.glob("format_*/stored.json"))


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_data_of_earlier_releases_reads_unchanged(release: Path) -> None:
    """Every record, file and label means what the release that wrote it took it to mean."""
    then = json.loads((release / "read.json").read_text())
    now = json.loads(
        json.dumps(stored_data_reader.read(json.loads((release / "stored.json").read_text())))
    )
    assert len(then) > 30
    assert list(stored_data_reader.changed(then, now, "")) == []


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_the_projects_of_earlier_releases_have_releases(release: Path) -> None:
    """The ledger was reverted, which is not repeated. The blog's last apply has left an undo."""
    tables = StoreTables()
    for key, value in json.loads((release / "stored.json").read_text())["store"]:
        item = Item(b64decode(key).decode(), b64decode(value), 1, 1)
        tables.apply(filter(None, [decode_change(Change(item.key, item))]))
    snapshot, call = tables.snapshot(1), WriteContext(an_id(9), 2e9)
    for name in snapshot.projects:
        assert get_release_number(snapshot, name) == len(list_releases(snapshot, name)) > 0
    if "ledger" in snapshot.projects:
        assert not revert_service(snapshot, "ledger", "db", None, call).operations
        after = revert_service(snapshot, "ledger", "db", 2, call).snapshot_after
        assert [one.number for one in list_releases(after, "ledger")] == [2, 1]
    if "blog" in snapshot.projects:  # only a secret has changed
        assert revert_project(snapshot, "blog", call).reply.is_unchanged


def test_a_removed_or_changed_field_is_detected() -> None:
    """A field that is gone, or that means something else, is named; a new one is not."""
    then = {"a": [{"b": 1, "c": 2}]}
    assert list(stored_data_reader.changed(then, {"a": [{"b": 1, "c": 2, "new": 0}]}, "")) == []
    assert list(stored_data_reader.changed(then, {"a": [{"b": 3}]}, "")) == [
        ".a[0].b was 1 and is 3",
        ".a[0].c was 2 and is 'nothing'",
    ]


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_a_node_still_knows_its_host_and_its_peers(release: Path, tmp_path: Path) -> None:
    """Both readers take a file that they do not understand for a missing one, without an error."""
    for node in json.loads((release / "stored.json").read_text())["nodes"]:
        files = node["files"]
        (tmp_path / "peers.json").write_text(files["peers.json"])
        peers = json.loads(files["peers.json"])
        addresses = read_addresses(tmp_path / "peers.json", peers["cluster_id"])
        assert addresses == tuple(GossipAddress(*member) for member in peers["members"]) != ()
        if "host.json" in files:  # the first two commits wrote none
            (tmp_path / "host.json").write_text(files["host.json"])
            assert read_host_record(tmp_path) == HostRecord(**json.loads(files["host.json"]))
