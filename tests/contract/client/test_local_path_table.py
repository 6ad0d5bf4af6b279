"""Runs each row of the manual's table of where the files of a local path are."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.compose.mounts.local_mounts import COPIED_DIRECTORY_FILES_MAX
from dray.compose.mounts.mount_plan import ClusterFacts
from dray.compose.mounts.places import record_places
from dray.deploy import local_files
from dray.model import LocalPath, LocalPlace
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import node_id

MANUAL = Path(__file__).parents[3] / "docs/guides/local-directories.md"
SECTION = MANUAL.read_text().partition("## Where the files are")[2].partition("\n#")[0]
ROWS = re.findall(r"(?m)^\| ([^|]*`[^|]*) \| ([^|]*) \| ([^|]*) \|$", SECTION)
# Each example of a row is run.
CASES = [(mount, *row[1:]) for row in ROWS for mount in re.findall(r"`(\S+:/\S+)`", row[0])]
SETTINGS = {
    "./worker.ini:/worker.ini": {"deploy": {"replicas": 2}},
    "./data/www:/www:ro": {"volumes": ["./data/www:/www:ro", "./data:/all"]},
    "./site:/site:ro": {"volumes": ["./site:/site:ro", "./site/cache:/site/cache"]},
}
PLACES = {
    "a volume": LocalPlace.VOLUME,
    "that path, as a volume": LocalPlace.VOLUME,
    "a part of that volume": LocalPlace.VOLUME,
    "a copy": LocalPlace.COPY,
    "that path, with mirrors": LocalPlace.SERVER,
    "that path on the service's node": LocalPlace.NODE_PATH,
}


def test_the_table_has_six_rows():
    """A row that the pattern misses would not be run."""
    assert len(ROWS) == SECTION.count("\n| ") - 1 == 6
    assert {mount for mount, *_ in CASES} >= SETTINGS.keys()


async def deploy(rig, monkeypatch, checkout, services, *flags, is_node):
    """Deploy the project `site` from a checkout, and return the stored services."""
    here = ("n1", node_id(1), "192.0.2.1") if is_node else ()
    monkeypatch.setattr(
        local_files, "_read_cluster_facts", lambda _, old, **__: ClusterFacts(old, here)
    )
    files = dict.fromkeys(("app.ini", "worker.ini", "data/www/a", "certs/a", "site/cache/a"), "a=1")
    files["compose.yaml"] = json.dumps({"services": services})
    await rig.write({f"{checkout}/site/{name}": text for name, text in files.items()})
    file = str(rig.root / checkout / "site/compose.yaml")
    status, _, messages = await run_command(rig.made, "up", "-d", "-f", file, *flags)
    assert status == 0, messages
    return {key.service: record for key, record in rig.made.first.mirror.snapshot.services.items()}


@pytest.mark.parametrize("is_on_node", [False, True])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case[0])
async def test_a_mount_gets_the_place_of_its_row_and_keeps_it(
    tmp_path, monkeypatch, case, is_on_node
):
    """On a node, the read-only directory is too large for configs."""
    mount, *cells = case
    source, target, *_ = mount.split(":")
    place = PLACES[re.sub(r"\[(.*)\]\(.*\)", r"\1", cells[is_on_node].partition(";")[0])]
    if source == "./later" and place is LocalPlace.COPY:
        place = LocalPlace.EMPTY
    services = {"web": {"image": "web", "volumes": [mount], **SETTINGS.get(mount, {})}}
    async with two_nodes(tmp_path) as (rig, _):
        rig.nodes[node_id(1)].runtime.find_volume_directory = AsyncMock(
            return_value=str(tmp_path / "volume")
        )
        await rig.write({"volume/a": ""})
        count = COPIED_DIRECTORY_FILES_MAX * is_on_node
        await rig.write({f"first/site/certs/{number}": "" for number in range(count)})
        first = (await deploy(rig, monkeypatch, "first", services, is_node=is_on_node))["web"]
        stored = {path.target: (path.key, path.place) for path in first.spec.local_paths}
        if place is LocalPlace.NODE_PATH:
            assert (stored, first.spec.task.container.mounts[0].source) == ({}, source)
        else:
            assert stored[target] == (source, place)
        paths = {pin.host_path for pin in rig.made.first.mirror.snapshot.volume_pins.values()}
        root = tmp_path / "first/site" / source.removesuffix("/www")
        assert paths - {""} == ({str(root)} if is_on_node and place is LocalPlace.VOLUME else set())

        second = (await deploy(rig, monkeypatch, "second", services, is_node=not is_on_node))["web"]
        assert second.spec.local_paths == first.spec.local_paths


@pytest.mark.parametrize("names", [("web", "other"), ("other",)])
async def test_a_new_or_renamed_service_gets_the_place_of_its_path(tmp_path, monkeypatch, names):
    """A user has switched the directory to a copy, although it is on a node."""
    service = {"image": "web", "volumes": ["./certs:/certs:ro"]}
    flags = ("--place", f"{tmp_path}/first/site/certs=copy")
    async with two_nodes(tmp_path) as (rig, _):
        await deploy(rig, monkeypatch, "first", {"web": service}, *flags, is_node=True)
        services = dict.fromkeys(names, service)
        stored = await deploy(rig, monkeypatch, "first", services, "--remove-orphans", is_node=True)
        assert [path.place for path in stored["other"].spec.local_paths] == [LocalPlace.COPY]


async def test_a_global_service_gets_a_copy_where_no_mirror_would_do(tmp_path, monkeypatch):
    """One node's volume could not serve its tasks on the others."""
    service = {"image": "web", "deploy": {"mode": "global"}, **SETTINGS["./site:/site:ro"]}
    async with two_nodes(tmp_path) as (rig, _):
        stored = await deploy(rig, monkeypatch, "first", {"web": service}, is_node=True)
        assert stored["web"].spec.local_paths[0] == LocalPath("/site", LocalPlace.COPY, "./site")


async def test_places_that_an_earlier_release_did_not_store_make_no_revision(tmp_path, monkeypatch):
    """The first deployment stores the service as that release did."""
    services = {"web": {"image": "web", "volumes": ["./certs:/certs:ro"]}}
    async with two_nodes(tmp_path) as (rig, _):
        monkeypatch.setattr(local_files, "record_places", lambda _, project, _files: project)
        first = await deploy(rig, monkeypatch, "first", services, is_node=False)
        assert not first["web"].spec.local_paths
        monkeypatch.setattr(local_files, "record_places", record_places)
        assert await deploy(rig, monkeypatch, "first", services, is_node=True) == first
