"""`dray up` prints a warning when it is new to the cluster, and details only on request."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.errors import DeadlineExceeded
from dray.scheduler.features.projects import writes
from dray.scheduler.features.projects.pipeline import advice
from dray.scheduler.features.projects.pipeline.core.notes import ProtectedSources
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import PROTECTION_KEY, volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import ProtectionRecord
from dray.scheduler.store.interface import Put
from dray.views import (
    DataEntry,
    DataInventory,
    DataWriter,
    ImageInfo,
    ProtectionDefaults,
)
from tests.contract.client.commands import OLD_DIGEST, run_command
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import node_id

PLAIN = """
name: shop
services:
  web:
    {image: app, restart: always, depends_on: [db], environment: [A=$UNSET_A, B=$UNSET_B],
     pre_stop: [{command: "true"}]}
  db: {image: app, ports: ["5432:5432"], volumes: ["pg:/var/lib/postgresql/data"]}
volumes: {pg: }
"""
DETAIL = "pre_stop also runs"


async def add_nodes(made):
    """Register two nodes that find the project's one image."""
    await with_nodes(made, 2)
    for number in (1, 2):
        made.first.relays.scripts[node_id(number)] = [ImageInfo(digests=(OLD_DIGEST,))]


async def up(made, directory, *flags, text=PLAIN, status=ExitCode.CONVERGED):
    """Deploy a file from a checkout, and return the messages."""
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    await asyncio.to_thread((directory / "compose.yaml").write_text, text)
    result = await run_command(made, "up", "-d", "-f", str(directory / "compose.yaml"), *flags)
    assert result[0] == status, result
    lines = (line for line in result[2].splitlines() if not line.endswith(".0.0.1:5432"))
    return [line for line in lines if "did not wait" not in line]


async def test_a_warning_appears_once_for_all_checkouts_and_again_after_it_was_fixed(tmp_path):
    """A dry run stores nothing, and deploying one service forgets nothing about the others."""
    async with cluster() as made:
        await add_nodes(made)
        assert any("port 5432" in line for line in await up(made, tmp_path, "--dry-run"))
        variables, port, backup = await up(made, tmp_path)
        assert "UNSET_A, UNSET_B" in variables
        assert "port 5432" in port
        assert "shop/pg holds a database and has no backup" in backup
        assert await up(made, tmp_path / "teammate", "--no-deps", "web") == []
        assert await up(made, tmp_path / "teammate") == []
        everything = await up(made, tmp_path, "--notes")
        assert {variables, port, backup} < set(everything)
        assert any(DETAIL in line for line in everything)
        assert "port 5432" in (await run_command(made, "cluster", "risks"))[2]

        assert await up(made, tmp_path, text=PLAIN.replace('"5432:', '"127.0.0.1:5432:')) == []
        assert await up(made, tmp_path) == [port]


async def test_a_danger_that_a_partial_deployment_has_ended_is_new_when_it_returns(tmp_path):
    """Such a deployment keeps the digests of all other services."""
    fixed = PLAIN.replace('"5432:', '"127.0.0.1:5432:').replace("$UNSET_B", "b")
    async with cluster() as made:
        await add_nodes(made)
        await up(made, tmp_path)
        assert await up(made, tmp_path, "db", text=fixed) == []
        variable, port = await up(made, tmp_path)
    assert ("UNSET_A" in variable, "UNSET_B" in variable) == (False, True)
    assert "port 5432" in port


async def test_a_missing_backup_is_reported_although_the_response_is_lost(tmp_path, monkeypatch):
    """The cluster has stored its digest, so no later deployment would report it."""
    apply = ProjectWriteHandlers.apply_spec

    async def lose_response(*args, **options):
        await apply(*args, **options)
        raise DeadlineExceeded("no response", retryable=False)

    monkeypatch.setattr(ProjectWriteHandlers, "apply_spec", lose_response)
    async with cluster() as made:
        await add_nodes(made)
        lines = await up(made, tmp_path, status=ExitCode.TIMED_OUT)
    assert any("has no backup" in line for line in lines)


async def test_a_missing_backup_is_reported_before_up_waits(tmp_path, monkeypatch):
    """A pipeline's timeout may kill it there, and no later deployment would report it."""
    printed = []

    async def wait(_client, context, *_, **_options):
        printed.append(context.err.getvalue())
        return ExitCode.CONVERGED

    monkeypatch.setattr("dray.cli.workflows.wait.deployed.report_deployment", wait)
    async with cluster() as made:
        await add_nodes(made)
        lines = await up(made, tmp_path)
    assert "has no backup" in printed[0]
    assert sum("has no backup" in line for line in lines) == 1


async def test_a_database_that_has_lost_its_backup_in_the_cluster_is_new(tmp_path, monkeypatch):
    """The file is unchanged."""
    protected = ["pg"]

    async def fetch(*_):
        return ProtectedSources(tuple(protected))

    monkeypatch.setattr(advice, "fetch_protected_sources", fetch)
    async with cluster() as made:
        await add_nodes(made)
        assert not any("backup" in line for line in await up(made, tmp_path))
        protected.clear()
        [line] = await up(made, tmp_path)
        assert "has no backup" in line
        assert await up(made, tmp_path) == []


@pytest.mark.parametrize(
    ("targets", "is_warned"),
    [({}, True), ({"": "s3"}, False), ({"shop": "s3"}, False), ({"": "s3", "shop": ""}, True)],
)
async def test_a_dry_run_knows_that_the_defaults_will_back_up_a_new_database(
    targets, is_warned, tmp_path
):
    """The project is not stored, so the cluster lists no backups of it."""
    defaults = (ProtectionDefaults(key, backup_target=name) for key, name in targets.items())
    async with cluster() as made:
        await add_nodes(made)
        await made.write(Put(PROTECTION_KEY, encode(ProtectionRecord(tuple(defaults)))))
        lines = await up(made, tmp_path, "--dry-run")
    assert any("has no backup" in line for line in lines) == is_warned


async def test_a_database_that_only_its_node_recognizes_is_reported_once(tmp_path):
    """Neither the image nor the path shows it."""
    text = "name: shop\nservices: {db: {image: app, volumes: ['pg:/data']}}\nvolumes: {pg: }"
    async with cluster() as made:
        await add_nodes(made)
        assert await up(made, tmp_path, text=text) == []
        pin = VolumePin("shop", "shop_pg", node_id(1), 1, True)
        await made.write(Put(volume_key("shop", "shop_pg"), encode(pin)))
        node = replace(made.observed.nodes[node_id(1)], database_volumes=frozenset({"shop_pg"}))
        made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(1): node})
        made.lead()
        [line] = await up(made, tmp_path, text=text)
        assert "shop/pg holds a database and has no backup" in line
        assert await up(made, tmp_path, text=text) == []


async def test_without_stored_digests_the_deployed_project_tells_what_is_new(tmp_path, monkeypatch):
    """An earlier release stored none, so what the project cannot tell is repeated."""
    parse = writes.parse_source
    monkeypatch.setattr(
        writes, "parse_source", lambda request: replace(parse(request), notice_digests=b"")
    )
    async with cluster() as made:
        await add_nodes(made)
        variables, _, _ = await up(made, tmp_path)
        assert await up(made, tmp_path) == [variables]


async def test_a_misplaced_extension_is_reported_every_time(tmp_path):
    """The cluster does not do what the file asks for."""
    text = "services: {web: {image: app, deploy: {x-ports: ['shop.test:80/https']}}}"
    async with cluster() as made:
        await add_nodes(made)
        for _ in range(2):
            [line] = await up(made, tmp_path, "-p", "shop", text=text)
            assert "deploy.x-ports: has no effect" in line


async def test_more_warnings_than_a_cluster_stores_are_repeated(tmp_path):
    """The apply is not refused for its size."""
    names = " ".join(f"$V{number}" for number in range(600))
    text = f"name: shop\nservices: {{web: {{image: app, environment: [A={names}]}}}}"
    async with cluster() as made:
        await add_nodes(made)
        [first], [second] = [await up(made, tmp_path, text=text) for _ in range(2)]
        assert first.count("V") == 600
        assert 0 < second.count("V") < 200


async def test_a_dry_run_has_one_line_about_outages_and_none_about_depends_on(tmp_path):
    """`--notes` lists each risk."""
    async with cluster() as made:
        await add_nodes(made)
        brief = "\n".join(await up(made, tmp_path, "--dry-run"))
        full = "\n".join(await up(made, tmp_path, "--dry-run", "--notes"))
    assert brief.count("the loss of a node would affect") == 1
    assert "`--dry-run --notes` shows how" in brief
    assert "this was a dry run" in brief
    assert "is down until" in full
    assert "is down until" not in brief
    assert "waits for" not in brief + full


async def test_a_refused_new_project_is_not_said_to_be_removed(tmp_path):
    """Compose still runs its database."""
    writer = DataWriter("shop-db-1", "shop", "db", "/var/lib/postgresql/data", is_running=True)
    entry = DataEntry("shop_pg", True, "PostgreSQL", writers=(writer,))
    async with cluster() as made:
        await add_nodes(made)
        made.first.relays.inventories[node_id(1)] = [DataInventory((entry,))]
        text = "\n".join(await up(made, tmp_path, status=ExitCode.REFUSED))
    assert "second writer" in text
    assert "being removed" not in text


async def test_down_with_volumes_names_the_cluster(tmp_path):
    """On standard error, since scripts read the result."""
    async with cluster() as made:
        await add_nodes(made)
        await up(made, tmp_path)
        _, out, err = await run_command(made, "down", "-p", "shop", "-v", "-d")
        assert f"with its volumes from the cluster at {made.first.address}" in err
        assert out == "project shop: stopping 0 tasks\n"
