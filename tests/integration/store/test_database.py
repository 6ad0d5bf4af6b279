"""The member list that Debian 13's etcd lets go stale is corrected, and nothing else changes.

tests/upstream/test_etcd_releases.py runs the upgrade to etcd 3.6 itself.
"""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.host.store.bolt import open_database
from dray.host.store.database import database_file, detach_from_cluster, repair_member_list
from dray.host.store.settings import peer_url
from tests.integration.store.etcd_cluster import asked, check_pages, found, join, write
from tests.integration.store.etcd_host import StoreMachine, machines
from tests.lab import releases
from tests.lab.wait import wait_for


def read_bucket(data_directory: Path, name: bytes) -> dict[bytes, bytes]:
    """Return one bucket of a stopped etcd."""
    with open_database(database_file(data_directory)) as database:
        return database.read_bucket(name)


def read_members(data_directory: Path) -> list[dict[str, object]]:
    """Return the members in the database without their ids, by name."""
    members = [json.loads(value) for value in read_bucket(data_directory, b"members").values()]
    for member in members:
        del member["id"]
    return sorted(members, key=lambda member: member.get("name", ""))


def as_voter(machine: StoreMachine) -> dict[str, object]:
    """Return the record that etcd 3.6 needs for a machine."""
    urls = {"peerURLs": [peer_url(machine.address)], "clientURLs": [machine.url]}
    return {"name": machine.name, **urls}


def test_repair_member_list_records_a_promoted_learner_as_a_voter(tmp_path: Path) -> None:
    """The repair runs before etcd starts. It refuses a running etcd and an incomplete log."""
    (tmp_path / "etcd").symlink_to(releases.root_of("trixie") / "usr/bin/etcd")
    with machines(tmp_path, 2) as (first, second):
        first.etcd_directory = second.etcd_directory = tmp_path
        data = first.layout.etcd_data_directory
        found(first)
        join(first, second)
        wait_for(partial(write, second, "/second"), "the second accepts writes")
        wait_for(partial(write, first, "/last"), "the first accepts writes")
        with pytest.raises(FailedPrecondition, match="etcd is running"):
            repair_member_list(data)
        asked(first, "defrag")  # commits the database
        first.kill()
        stale, keys = read_members(data), read_bucket(data, b"key")
        assert stale[0] == {"peerURLs": [peer_url(second.address)], "isLearner": True}

        copy = tmp_path / "copy"
        shutil.copytree(data / "member/snap", copy / "member/snap")
        with pytest.raises(FailedPrecondition, match="lacks the entries 1 to"):
            repair_member_list(copy)
        assert read_members(copy) == stale

        shutil.copytree(data / "member/wal", copy / "member/wal")
        assert repair_member_list(copy)
        assert check_pages(copy) == ""

        first.start(as_daemon=True)
        wait_for(partial(write, first, "/after"), "it accepts writes again")
        first.kill()
        assert read_members(data) == [as_voter(first), as_voter(second)]
        assert read_bucket(data, b"key").items() >= keys.items() != {}.items()
        repaired = database_file(data).read_bytes()
        assert repair_member_list(data) == []
        assert database_file(data).read_bytes() == repaired


def test_edited_databases_pass_the_checker_of_bbolt(tmp_path: Path) -> None:
    """Empty buckets and those of several pages pass; two buckets that share a page do not."""
    with machines(tmp_path, 1) as (machine,):
        found(machine)
        asked(machine, "defrag")  # commits the database
    data = machine.layout.etcd_data_directory
    detach_from_cluster(data)
    assert check_pages(data) == ""

    values = {b"%x" % number: b"v" * number for number in range(300)}
    with open_database(database_file(data)) as database:
        database.replace_buckets({b"bucket-a": values, b"bucket-b": {}})
    assert check_pages(data) == ""
    assert read_bucket(data, b"bucket-a") == values

    content = bytearray(database_file(data).read_bytes())
    # The id of a bucket's root page follows its name.
    first, second = (content.index(name) + len(name) for name in (b"bucket-a", b"bucket-b"))
    content[second : second + 8] = content[first : first + 8]
    database_file(data).write_bytes(content)
    assert "multiple references" in check_pages(data)
