"""A write pins new services to the data that nodes have already, or reports that it cannot."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.access.identity import IdentityKind
from dray.client import Write
from dray.errors import FailedPrecondition, Unavailable, Unimplemented
from dray.scheduler.features.volumes.handlers import inventory
from dray.scheduler.nodes.core.volume_owners import may_adopt
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import DataEntry, DataInventory, DataWriter, Role, StorageAnswer, StoredVolume, User
from tests.contract.client.deploy_keys import CA
from tests.contract.client.rig import cluster
from tests.contract.client.task_callers import shown_by
from tests.support.builders import a_node, node_id
from tests.unit.dray.compose.loading import load_project

TARGET = "/var/lib/postgresql/data"
BOUND = "driver_opts: {type: none, o: bind, device: /srv/db}"
# The mount's source, the volume's declaration, its name on the node, and that of its pin.
KINDS = {
    "volume": ("data", "", "shop_data", "shop_data"),
    "named": ("data", "name: old", "old", "old"),
    "external": ("data", "external: true", "data", "data"),
    "directory": ("/srv/db", "", "/srv/db", "/srv/db"),
    "bound directory": ("data", BOUND, "/srv/db", "shop_data"),
}
ON_N1 = "deploy: {placement: {constraints: [node.hostname == n1]}}"


def database(name="shop_data", **changes):
    """Return an entry with the files of a database."""
    return replace(DataEntry(name, True, "PostgreSQL", 2048, False, 1.7e9), **changes)


class Rig:
    """Three nodes, and a client of the scheduler that does not lead."""

    def __init__(self, made, client):
        self.made, self.client = made, client

    def store(self, number, *entries):
        """Give a node some data."""
        self.respond(number, DataInventory(entries))

    def respond(self, number, response):
        """Set a node's response."""
        self.made.first.relays.inventories[node_id(number)] = [response]

    async def apply(self, text, name="shop", **options):
        """Apply a file, and return the warnings."""
        project = replace(await asyncio.to_thread(load_project, text), name=name)
        return "\n".join(
            (await self.client.apply_project(project, Write(**options))).header.warnings
        )

    async def deploy(self, kind="volume", extra="", **options):
        """Apply a database with one kind of data."""
        source, declaration, *_ = KINDS[kind]
        db = f"image: postgres, volumes: ['{source}:{TARGET}'], {extra}"
        text = f"services: {{db: {{{db}}}}}\nvolumes: {{data: {{{declaration}}}}}"
        return await self.apply(text, **options)

    @property
    def snapshot(self):
        """The store."""
        return self.made.schedulers[1].mirror.snapshot

    @property
    def pins(self):
        """The nodes of the pinned data."""
        return {pin.volume: pin.node_name for pin in self.snapshot.volume_pins.values()}


@asynccontextmanager
async def three_nodes(*, as_tenant=False):
    """Give a rig."""
    async with cluster(2, authority=CA if as_tenant else None) as made:
        await made.register(*map(a_node, (1, 2, 3)))
        made.lead()
        tls = shown_by(CA, IdentityKind.USER, "eve") if as_tenant else None
        if as_tenant:
            root_tls = shown_by(CA, IdentityKind.USER, "root")
            async with made.client(made.schedulers[1], tls=root_tls) as root:
                await root.set_user(User("eve", Role.TENANT, ("shop",)))
        async with made.client(made.schedulers[1], tls=tls) as client:
            yield Rig(made, client)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_database_on_one_node_is_pinned_there(kind):
    """Empty copies and stray files on other nodes do not count."""
    *_, name, pinned = KINDS[kind]
    async with three_nodes() as rig:
        rig.store(1, DataEntry(name))
        rig.store(2, database(name))
        rig.store(3, database(name, database="", modified_unix_s=1.8e9))
        assert await rig.deploy(kind) == ""
        assert rig.pins == {pinned: "n2"}
        assert may_adopt(rig.snapshot, VolumeKey("shop", pinned), node_id(2)) == (
            kind not in ("external", "directory")
        )


@pytest.mark.parametrize("kind", KINDS)
async def test_databases_on_several_nodes_are_refused_until_a_constraint_chooses(kind):
    """The error has their sizes and dates."""
    async with three_nodes() as rig:
        for number in (1, 3):
            rig.store(number, database(KINDS[kind][2]))
        with pytest.raises(FailedPrecondition, match=r"n1 \(PostgreSQL, 2.*2023-11-14.*, n3"):
            await rig.deploy(kind)
        assert not rig.snapshot.projects
        assert await rig.deploy(kind, ON_N1) == ""
        assert set(rig.pins.values()) == {"n1"}


async def test_a_constraint_that_excludes_the_data_gets_a_warning():
    """The file is deployed as it is."""
    async with three_nodes() as rig:
        rig.store(2, database())
        assert "db starts empty on n1" in await rig.deploy(extra=ON_N1)
        assert not rig.pins


async def test_shared_paths_and_global_services_are_not_pinned():
    """Every node has the first path, and the second is on a network file system."""
    async with three_nodes() as rig:
        for number in (1, 2, 3):
            rig.store(number, DataEntry("/home", True), DataEntry("/nfs", is_remote=True))
        text = "services: {web: {image: web, volumes: ['/home:/a', '/nfs:/b']}}"
        assert await rig.apply(text) == ""
        rig.store(2, database())
        assert await rig.deploy(extra="deploy: {mode: global}") == ""
        assert not rig.pins


async def test_a_new_mount_does_not_split_the_data_of_a_service():
    """It could run nowhere."""
    async with three_nodes() as rig:
        rig.store(2, database("/srv/db"))
        rig.store(3, DataEntry("/srv/dumps", True))
        await rig.deploy("directory")
        text = f"services: {{db: {{image: db, volumes: ['/srv/db:{TARGET}', '/srv/dumps:/d']}}}}"
        assert "does not get the data in /srv/dumps on n3" in await rig.apply(text)
        assert rig.pins == {"/srv/db": "n2"}


async def test_replicas_that_are_kept_apart_get_one_directory_each():
    """Their databases are no ambiguity."""
    async with three_nodes() as rig:
        for number in (2, 3):
            rig.store(number, database("/srv/db"))
        await rig.deploy(
            "directory", "deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"
        )
        assert rig.pins.keys() == {"/srv/db", "/srv/db//2"}
        assert set(rig.pins.values()) == {"n2", "n3"}


async def test_a_service_that_is_scaled_up_from_zero_finds_its_data():
    """The data may have arrived after the apply."""
    async with three_nodes() as rig:
        await rig.deploy(extra="deploy: {replicas: 0}")
        rig.store(3, database())
        await rig.client.scale_services("shop", {"db": 1})
        assert rig.pins == {"shop_data": "n3"}


async def test_more_pins_than_a_transaction_takes_are_all_stored():
    """They are written before the project."""
    paths = [f"/srv/{number}" for number in range(140)]
    async with three_nodes() as rig:
        rig.store(3, *(DataEntry(path, True) for path in paths))
        services = (f"s{n}: {{image: web, volumes: ['{p}:/a']}}" for n, p in enumerate(paths))
        await rig.apply(f"services: {{{', '.join(services)}}}")
        assert rig.pins == dict.fromkeys(paths, "n3")


async def test_absent_and_silent_nodes_are_named(monkeypatch):
    """They do not stop the apply."""
    monkeypatch.setattr(inventory, "SEARCH_TIMEOUT_S", 0.05)
    async with three_nodes() as rig:
        rig.respond(2, Unavailable("the node has no stream"))
        rig.respond(3, asyncio.Event())
        assert "may start empty: n2, n3 could not be checked" in await rig.deploy()


async def test_the_volume_of_an_earlier_release_is_found_in_its_listing():
    """Such a node knows no inventory."""
    async with three_nodes() as rig:
        rig.respond(3, Unimplemented("unknown purpose"))
        listing = StorageAnswer(volumes=(StoredVolume("shop_data", "local"),))
        rig.made.first.relays.scripts[node_id(3)] = [listing]
        assert await rig.deploy() == ""
        assert rig.pins == {"shop_data": "n3"}


async def test_a_second_project_on_a_database_is_refused():
    """Also while its node is absent: the second one would start empty."""
    async with three_nodes() as rig:
        rig.store(2, database("/srv/db"))
        await rig.deploy("directory")
        text = f"services: {{db: {{image: postgres, volumes: ['/srv/db:{TARGET}']}}}}\n"
        text += "networks: {default: {name: second_default}}"
        with pytest.raises(FailedPrecondition, match="would both run a database server"):
            await rig.apply(text, "second")
        rig.respond(2, Unavailable("the node has no stream"))
        with pytest.raises(FailedPrecondition, match="was last used on n2"):
            await rig.apply(text, "second")


async def test_a_running_compose_container_refuses_the_apply_until_it_stops():
    """A dry run warns, and a backup tool is no obstacle."""
    old = DataWriter("shop-db-1", "shop", "db", TARGET, is_running=True)
    tool = DataWriter("shop-backup-1", "shop", "backup", TARGET, is_running=True)
    async with three_nodes() as rig:
        rig.store(2, database(writers=(tool, old)))
        assert "container shop-db-1 on n2" in await rig.deploy(dry_run=True)
        with pytest.raises(FailedPrecondition, match="container shop-db-1 on n2"):
            await rig.deploy()
        rig.store(2, database(writers=(tool, replace(old, is_running=False))))
        assert await rig.deploy() == ""


async def test_an_anonymous_volume_of_compose_is_named():
    """The new container does not get it."""
    async with three_nodes() as rig:
        rig.store(2, database("f" * 64, writers=(DataWriter("shop-db-1", "shop", "db", TARGET),)))
        warnings = await rig.apply("services: {db: {image: postgres}}")
        assert f"db starts empty at {TARGET}" in warnings
        assert f"{'f' * 64} on n2" in warnings


async def test_a_tenant_neither_adopts_nor_detects_foreign_data():
    """The volume has the prefix of the tenant's project."""
    writer = DataWriter("shop-db-1", "shop", "db", TARGET, is_running=True)
    async with three_nodes(as_tenant=True) as rig:
        rig.store(2, database(writers=(writer,)))
        rig.store(3, database(project="bank"))
        assert await rig.deploy() == ""
        assert not rig.pins
        rig.store(2, database(project="shop"))
        await rig.deploy(extra="user: postgres")
        assert rig.pins == {"shop_data": "n2"}
        assert not may_adopt(rig.snapshot, VolumeKey("shop", "shop_data"), node_id(2))
