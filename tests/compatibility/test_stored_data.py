"""What earlier releases stored in etcd, on nodes and on containers still reads the same."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest

from dray.node.features.identity.clones import HostRecord, read_host_record
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.io.service import read_addresses
from tests.compatibility import stored_data_reader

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
