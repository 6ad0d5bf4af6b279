"""Runs each row of the manual's table of where the files of a local path are."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.compose.mounts.local_mounts import COPIED_DIRECTORY_FILES_MAX
from dray.compose.mounts.mount_plan import ClusterFacts
from dray.compose.mounts.places import LocalPlace, read_place
from dray.deploy import local_files
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import node_id

MANUAL = Path(__file__).parents[3] / "docs/reference/local-directories.md"
SECTION = MANUAL.read_text().partition("## Where the files are")[2].partition("\n## ")[0]
ROWS = re.findall(r"(?m)^\| `(\S+)`([^|]*)\| ([^|]*) \| ([^|]*) \|$", SECTION)
PLACES = {
    "a volume": LocalPlace.VOLUME,
    "that path, as a volume": LocalPlace.VOLUME,
    "a part of that volume": LocalPlace.VOLUME,
    "a copy": LocalPlace.COPY,
    "that directory, with mirrors": LocalPlace.SERVER,
    "that path on the service's node": LocalPlace.NODE_PATH,
}


def test_the_table_has_six_rows():
    """A row that the pattern misses would not be run."""
    assert len(ROWS) == SECTION.count("\n| ") - 1 == 6


@pytest.mark.parametrize("is_on_node", [False, True])
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
async def test_a_mount_gets_the_place_of_its_row_and_keeps_it(
    tmp_path, monkeypatch, row, is_on_node
):
    """On a node, the directory is too large for configs and the cluster has no other node."""
    mount, condition, *cells = row
    expected = re.sub(r"\[(.*)\]\(.*\)", r"\1", cells[is_on_node])
    service = {"image": "web", "volumes": [mount, *["./data:/all"] * ("inside" in condition)]}
    service |= {"deploy": {"replicas": 2}} if "replicas" in condition else {}
    files = {"compose.yaml": json.dumps({"services": {"web": service}}), "app.ini": "a=1"}
    files |= {"data/www/a": "1", "certs/a": "1"}
    if is_on_node:
        files |= {f"certs/{number}": "" for number in range(COPIED_DIRECTORY_FILES_MAX)}
    async with two_nodes(tmp_path) as (rig, client):
        rig.nodes[node_id(1)].runtime.find_volume_directory = AsyncMock(return_value=str(tmp_path))
        for checkout, is_node in (("first", is_on_node), ("second", not is_on_node)):
            here = ("n1", node_id(1), "192.0.2.1") if is_node else ()
            monkeypatch.setattr(
                local_files,
                "_read_cluster_facts",
                lambda _, old, here=here, **__: ClusterFacts(old, here, has_one_node=True),
            )
            await rig.write({f"{checkout}/site/{name}": text for name, text in files.items()})
            file = str(tmp_path / checkout / "site/compose.yaml")
            status, _, messages = await run_command(rig.made, "up", "-d", "-f", file)
            assert status == 0, messages
            [deployed] = (await client.get_project("site")).spec.services
            assert read_place(deployed, mount.split(":")[1]) is PLACES[expected]
            if checkout == "second" and is_node:
                continue  # no task has created the volume, so the node may still provide it
            paths = {pin.host_path for pin in rig.made.first.mirror.snapshot.volume_pins.values()}
            is_in_place = is_on_node and PLACES[expected] is LocalPlace.VOLUME
            assert paths - {""} == ({f"{tmp_path}/first/site/data"} if is_in_place else set())
