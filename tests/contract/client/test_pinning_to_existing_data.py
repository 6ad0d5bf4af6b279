"""A write pins new services to the data that nodes have already, or reports that it cannot."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.access.identity import IdentityKind
from dray.client import Write
from dray.errors import FailedPrecondition, RevisionConflict, Unavailable
from dray.model import Availability, Epoch, ProjectParts, ProjectSpec, VolumeSpec
from dray.node.runtime.core.volumes import plan_missing_volume
from dray.node.runtime.interface import VolumeRequest
from dray.scheduler.features.volumes import copy_search
from dray.scheduler.features.volumes.core.inventory.unused_copies import list_unused_copy_symptoms
from dray.scheduler.features.volumes.handlers import inventory
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.nodes.core.volume_owners import may_adopt
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.interface import Put
from dray.views import (
    DataEntry,
    DataInventory,
    DataWriter,
    Role,
    RunOptions,
    ServiceSelection,
    StorageAnswer,
    StoredVolume,
    User,
)
from tests.contract.client.commands import run_command
from tests.contract.client.deploy_keys import CA
from tests.contract.client.rig import cluster
from tests.contract.client.task_callers import shown_by
from tests.contract.sync.rig import FENCE
from tests.support.builders import a_node, a_slot, a_task, node_id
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
        """Apply a file, keep its notes, and return the warnings about where its data is."""
        project = replace(await asyncio.to_thread(load_project, text), name=name)
        texts = (await self.client.apply_project(project, Write(**options))).header.warnings
        self.notes = [text for text in texts if text.startswith("note: ")]
        warnings = (text for text in texts if text not in self.notes)
        return "\n".join(text for text in warnings if "has no backup" not in text)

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
        if as_tenant:
            root_tls = shown_by(CA, IdentityKind.USER, "root")
            async with made.client(made.schedulers[1], tls=root_tls) as root:
                await root.set_user(User("eve", Role.TENANT, ("shop",)))
        # A certificate that is older than its user is refused.
        tls = shown_by(CA, IdentityKind.USER, "eve") if as_tenant else None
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
        assert f"{name} on n2 (PostgreSQL, 2.0 KiB" in rig.notes[0]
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


async def test_a_new_mount_with_data_on_another_node_is_not_pinned_and_gets_a_warning():
    """It could run nowhere."""
    async with three_nodes() as rig:
        rig.store(2, database("/srv/db"))
        rig.store(3, DataEntry("/srv/dumps", True))
        await rig.deploy("directory")
        text = f"services: {{db: {{image: db, volumes: ['/srv/db:{TARGET}', '/srv/dumps:/d']}}}}"
        assert "does not get the data in /srv/dumps on n3" in await rig.apply(text)
        assert rig.pins == {"/srv/db": "n2"}


async def test_replicas_limited_to_one_per_node_are_pinned_to_one_database_directory_each():
    """Their databases are no ambiguity."""
    async with three_nodes() as rig:
        for number in (2, 3):
            rig.store(number, database("/srv/db"))
        await rig.deploy(
            "directory", "deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"
        )
        assert rig.pins.keys() == {"/srv/db", "/srv/db//2"}
        assert set(rig.pins.values()) == {"n2", "n3"}


async def test_scaling_up_from_zero_pins_the_volume_to_the_node_with_its_data():
    """The data may have arrived after the apply."""
    async with three_nodes() as rig:
        await rig.deploy(extra="deploy: {replicas: 0}")
        rig.store(3, database())
        await rig.client.scale_services("shop", {"db": 1})
        assert rig.pins == {"shop_data": "n3"}


async def test_all_140_pins_are_stored_despite_the_transaction_size_limit():
    """They are written before the project."""
    paths = [f"/srv/{number}" for number in range(140)]
    async with three_nodes() as rig:
        rig.store(3, *(DataEntry(path, True) for path in paths))
        services = (f"s{n}: {{image: web, volumes: ['{p}:/a']}}" for n, p in enumerate(paths))
        await rig.apply(f"services: {{{', '.join(services)}}}")
        assert rig.pins == dict.fromkeys(paths, "n3")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["slow", "failing", "unreadable"])
async def test_a_first_start_waits_for_a_node_that_may_have_its_data(monkeypatch, fault):
    """Nothing is stored until that node has responded."""
    responses = {
        "slow": asyncio.Event(),
        "failing": Unavailable("the node has no stream"),
        "unreadable": DataInventory(problem="it cannot read shop_data"),
    }
    async with three_nodes() as rig, rig.made.client_without_backoff() as client:
        rig.respond(1, responses[fault])
        with monkeypatch.context() as patch:
            patch.setattr(inventory, "SEARCH_TIMEOUT_S", 0.001)
            assert "is on n1, which cannot be checked" in await rig.deploy(dry_run=True)
            with pytest.raises(Unavailable, match="is on n1, which cannot be checked"):
                await Rig(rig.made, client).deploy()
        assert not (await client.list_projects()).projects
        rig.store(1, database())
        await rig.deploy()
        assert rig.pins == {"shop_data": "n1"}


async def test_a_first_start_waits_for_a_silent_node_that_may_have_its_external_volume():
    """Its task would otherwise go to a node without the volume, and be rejected there forever."""
    async with three_nodes() as rig, rig.made.client_without_backoff() as client:
        rig.respond(2, Unavailable("the node has no stream"))
        with pytest.raises(Unavailable, match="may be on n2, which cannot be checked"):
            await Rig(rig.made, client).deploy("external")
        assert not (await client.list_projects()).projects
        rig.store(3, DataEntry("data"))  # once a node has it, the silent one does not matter
        await rig.deploy("external")
        assert rig.pins == {"data": "n3"}


@pytest.mark.parametrize("way", ["constraint", "drain", "accept", "deployed"])
async def test_a_silent_node_holds_back_only_a_first_start_that_could_use_it(way):
    """The others get a warning."""
    extras = {
        "constraint": "deploy: {placement: {constraints: [node.hostname != n2]}}",
        "accept": "x-dray: {volume_loss: accept}",
    }
    async with three_nodes() as rig:
        if way == "drain":
            await rig.client.update_node("n2", availability=Availability.DRAIN)
        if way == "deployed":
            await rig.deploy(extra="environment: [A=1]")
        rig.respond(2, Unavailable("the node has no stream"))
        assert "n2 could not be checked" in await rig.deploy(extra=extras.get(way, ""))


async def test_a_second_project_on_the_same_database_directory_is_refused():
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


async def test_apply_is_refused_while_a_compose_container_runs_the_database():
    """A dry run warns, and a backup tool is no obstacle."""
    old = DataWriter("shop-db-1", "shop", "db", TARGET, is_running=True)
    tool = DataWriter("shop-backup-1", "shop", "backup", TARGET, is_running=True)
    async with three_nodes() as rig:
        rig.store(2, database(writers=(tool, old)))
        assert "refused: container shop-db-1 on n2" in await rig.deploy(dry_run=True)
        with pytest.raises(FailedPrecondition, match="container shop-db-1 on n2"):
            await rig.deploy()
        rig.store(2, database(writers=(tool, replace(old, is_running=False))))
        assert await rig.deploy() == ""


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(("source", "name"), [("data", "shop_data"), ("/srv/db", "/srv/db")])
async def test_apply_is_refused_while_compose_runs_any_program_on_the_data(source, name, is_remote):
    """Another service may share the files, and so may the replicas of a Swarm that moves."""
    text = f"services: {{db: {{image: app, volumes: ['{source}:/data']}}}}\nvolumes: {{data: {{}}}}"
    old = DataWriter("shop-db-1", "shop", "db", "/data", is_running=True)
    others = (replace(old, service="backup"), replace(old, container="shop_db.1.x7k2mq"))
    entry = DataEntry(name, has_content=not is_remote, is_remote=is_remote)
    async with three_nodes() as rig:
        rig.store(2, replace(entry, writers=(*others, old)))
        with pytest.raises(FailedPrecondition, match="container shop-db-1 on n2 still writes"):
            await rig.apply(text)
        rig.store(2, replace(entry, writers=(*others, replace(old, is_running=False))))
        assert await rig.apply(text) == ""


async def test_a_database_in_composes_anonymous_volume_gets_a_warning():
    """The new container does not get it."""
    async with three_nodes() as rig:
        rig.store(2, database("f" * 64, writers=(DataWriter("shop-db-1", "shop", "db", TARGET),)))
        warnings = await rig.apply("services: {db: {image: postgres}}")
        assert f"db starts empty at {TARGET}" in warnings
        assert f"{'f' * 64} on n2" in warnings


async def test_a_tenants_volume_is_pinned_only_to_data_labeled_with_its_project():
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


@pytest.mark.parametrize("as_tenant", [True, False])
async def test_an_assignment_lists_tenant_volumes_only_for_a_tenants_project(as_tenant):
    """It refuses those that are from outside the cluster."""
    async with three_nodes(as_tenant=as_tenant) as rig:
        await rig.deploy()
        await rig.made.assign({2: [a_task(1, a_slot(1, "db"))]})
        [parts] = build_assignment_push(rig.snapshot, node_id(2)).projects
        assert parts.tenant_volumes == ("data",) * as_tenant


@pytest.mark.parametrize("mounts", ["[]", "['data:/var/lib/postgresql']"])
async def test_a_database_volume_orphaned_by_compose_down_gets_a_warning(mounts):
    """One of another engine is not."""
    async with three_nodes() as rig:
        rig.store(3, database("f" * 64), database("e" * 64, database="MySQL"))
        text = f"services: {{db: {{image: postgres, volumes: {mounts}}}}}\nvolumes: {{data: }}"
        warnings = await rig.apply(text)
        assert f"{'f' * 64} on n3" in warnings
        assert "e" * 64 not in warnings


@pytest.mark.parametrize("scope", ["service", "project"])
async def test_a_revert_reports_existing_data_for_the_mount_that_it_restores(scope):
    """The data has arrived since that revision."""
    async with three_nodes() as rig:
        await rig.deploy("directory")
        await rig.deploy()
        rig.store(3, database("/srv/db"))
        target = ("shop/db", "1") if scope == "service" else ("-p", "shop")
        status, _, err = await run_command(rig.made, "revert", "--detach", *target)
        assert (status, "existing data in /srv/db on n3" in err) == (0, True)


@pytest.mark.parametrize("exists", [True, False])
async def test_a_run_finds_a_volume_that_the_file_lacks_and_down_leaves_it(exists):
    """If no node has it, the run's node creates it."""
    text = "services: {app: {image: app, network_mode: none, volumes: ['dumps:/a']}}\n"
    text += "volumes: {dumps: {}}"
    (app,) = (await asyncio.to_thread(load_project, text)).services
    async with three_nodes() as rig:
        if exists:
            rig.store(3, DataEntry("dumps", True))
        await rig.client.apply_project(
            ProjectSpec("shop", volumes=(VolumeSpec.on_demand("dumps"),))
        )
        reply = await rig.client.run_service("shop", "app", RunOptions(spec=app))
        assert "no node has" not in "".join(reply.header.warnings)
        await rig.made.write()
        assert rig.pins == ({"dumps": "n3"} if exists else {})
        (volume,) = rig.snapshot.projects["shop"].spec.volumes
        missing = plan_missing_volume("dumps", ProjectParts("shop", volumes=(volume,)), "n1")
        assert missing == VolumeRequest("dumps")
        assert (await rig.client.remove_project("shop", remove_volumes=True)).volumes == ()


async def test_a_constraint_away_from_an_external_volume_is_refused():
    """The running database would stop for a node where it cannot start."""
    async with three_nodes() as rig:
        rig.store(3, database("data"))
        await rig.deploy("external")
        await rig.made.assign({3: [a_task(1, a_slot(1, "db"))]})
        with pytest.raises(FailedPrecondition, match="is only on n3"):
            await rig.deploy("external", ON_N1)
        rig.store(1, DataEntry("data"))
        assert "db starts empty on n1" in await rig.deploy("external", ON_N1)


async def test_a_missing_external_volume_fails_an_update_but_warns_a_new_service():
    """A new service only gets a warning."""
    async with three_nodes() as rig:
        assert "which no node has" in await rig.deploy("external")
        await rig.deploy()
        await rig.made.assign({3: [a_task(1, a_slot(1, "db"))]})
        with pytest.raises(FailedPrecondition, match="which no node has"):
            await rig.deploy("external")


@pytest.mark.parametrize("path", ["/srv/db/", "/srv/link"])
async def test_a_second_database_on_a_symlink_or_alias_of_a_used_directory_is_refused(path):
    """Until the first one is stopped."""
    task = DataWriter("shop_db.1", "shop", "db", TARGET, True, ".", is_task=True)
    text = f"services: {{db: {{image: postgres, volumes: ['{path}:{TARGET}']}}}}\n"
    text += "networks: {default: {name: second_default}}"
    async with three_nodes() as rig:
        rig.store(2, database("/srv/db"), database(path, writers=(task,)))
        await rig.deploy("directory")
        with pytest.raises(FailedPrecondition, match="second/db and shop/db would both run"):
            await rig.apply(text, "second")
        await rig.client.scale_services("shop", {"db": 0})
        assert await rig.apply(text, "second") == ""


async def test_a_bind_mount_of_a_database_under_var_lib_docker_needs_a_constraint():
    """Paths of Docker's own directory pin nothing."""
    path = "/var/lib/docker/volumes/old/_data"
    db = f"image: postgres, volumes: ['{path}:{TARGET}']"
    async with three_nodes() as rig:
        rig.store(1, database(path))
        with pytest.raises(FailedPrecondition, match="has data on n1") as refusal:
            await rig.apply(f"services: {{db: {{{db}}}}}")
        assert "`name: old`" in refusal.value.hint
        assert path not in await rig.apply(f"services: {{db: {{{db}, {ON_N1}}}}}")


@pytest.mark.parametrize("kind", ["volume", "directory"])
async def test_a_constraint_change_to_the_other_copys_node_suggests_volume_failover(kind):
    """A changed constraint names that command."""
    source, _, name, _ = KINDS[kind]
    async with three_nodes() as rig:
        for number in (1, 3):
            rig.store(number, database(name))
        await rig.deploy(kind, ON_N1)
        warnings = await rig.deploy(kind, ON_N1.replace("n1", "n3"))
        assert f"dray volume failover shop/{source} --from n3" in warnings
        with pytest.raises(FailedPrecondition, match="n2 has no copy"):
            await rig.client.recover_volume("shop", source, node="n2")
        assert (await rig.client.recover_volume("shop", source, node="n3")).stale_nodes == ("n1",)


async def test_a_second_database_on_a_returning_node_is_a_problem_until_removed(monkeypatch):
    """The service has started elsewhere meanwhile."""
    monkeypatch.setattr(copy_search, "RETRY_INTERVAL_S", 0.0)
    async with three_nodes() as rig:
        rig.respond(2, Unavailable("the node has no stream"))
        await rig.deploy(extra="x-dray: {volume_loss: accept}")
        await rig.client.move_volume("shop", "shop_data", "n1")
        calls = rig.made.first.volumes
        calls.begin_term(FENCE, Epoch(1, 1))
        handlers = rig.made.first.app.get(inventory.InventoryHandlers)
        search = copy_search.CopySearch(calls.leader.term, handlers)

        async def list_problems():
            await search.poll()
            symptoms = list_unused_copy_symptoms(rig.made.first.mirror.snapshot)
            return [symptom.problem.message for symptom in symptoms]

        assert not await list_problems()
        rig.store(2, database())
        assert "another database in shop_data on n2" in (await list_problems())[0]
        rig.store(2)
        assert not await list_problems()


@pytest.mark.parametrize(
    ("kind", "cause", "way"),
    [("external", "is external", "`name: data`"), ("directory", "host directory", "--node n1")],
)
async def test_moving_an_external_volume_or_host_directory_is_refused_with_a_hint(kind, cause, way):
    """So do the commands that need a node's listing."""
    source, _, name, _ = KINDS[kind]
    async with three_nodes() as rig:
        rig.store(2, database(name))
        await rig.deploy(kind)
        status, _, err = await run_command(rig.made, "volume", "move", f"shop/{source}", "n1")
        assert (status, cause in err, way in err) == (1, True, True)
        for number in (1, 2, 3):
            rig.made.first.relays.scripts[node_id(number)] = [StorageAnswer()]
        assert cause in (await run_command(rig.made, "volume", "rm", f"shop/{source}"))[2]


async def test_tearing_down_one_service_removes_only_its_volumes_and_is_idempotent():
    """A repeated request gets the same response, and a stale revision is refused."""
    text = "services: {db: {image: a, volumes: ['aa:/a']}, tool: {image: a, volumes: ['bb:/b']}}"
    selection = ServiceSelection(("db",), ("aa",))
    async with three_nodes() as rig:
        await rig.apply(f"{text}\nvolumes: {{aa: , bb: }}")
        with pytest.raises(RevisionConflict):
            await rig.client.tear_down_project("shop", selection, Write(if_revision=1))
        write = Write(request_id=rig.client.ids.new())
        for is_repeated in (False, True):
            reply = await rig.client.tear_down_project("shop", selection, write)
            assert (reply.volumes, reply.is_repeated) == (("shop_aa",), is_repeated)
        record = rig.made.first.mirror.snapshot.projects["shop"]
        assert [volume.key for volume in record.spec.volumes] == ["aa"]
        assert record.kept_volume_owners == ("tool",)


@pytest.mark.parametrize("is_deployed", [True, False])
@pytest.mark.parametrize(
    ("target", "pgdata", "is_missed"),
    [("/var/lib/postgresql", "", True), (TARGET, f"{TARGET}/pgdata", True), ("/pg", "/pg", False)],
)
async def test_a_pgdata_path_that_misses_the_existing_database_gets_a_warning(
    is_deployed, target, pgdata, is_missed
):
    """The deployed spec shows where the database is, or else its files do."""
    db = f"image: postgres, volumes: ['data:{target}'], environment: ['PGDATA={pgdata}']"
    async with three_nodes() as rig:
        rig.store(2, database(database_directory="."))
        if is_deployed:
            assert await rig.deploy() == ""
        warnings = await rig.apply(f"services: {{db: {{{db}}}}}\nvolumes: {{data: }}")
        assert ("db may start empty" in warnings) == is_missed


@pytest.mark.parametrize(
    ("image", "target", "is_missed"),
    [
        ("postgres:18-alpine", TARGET, True),
        ("pgvector/pgvector:0.8.1-pg18", TARGET, True),
        ("postgis/postgis:17-3.5", "/var/lib/postgresql", True),
        ("postgres:17.2", TARGET, False),
        ("postgres:18", "/var/lib/postgresql", False),
        ("registry.test:18/postgres", TARGET, False),
    ],
)
async def test_a_mount_that_its_postgresql_version_ignores_gets_a_warning(image, target, is_missed):
    """The write does not claim to use the data in it."""
    text = (
        f"services: {{db: {{image: '{image}', volumes: ['data:{target}']}}}}\nvolumes: {{data: }}"
    )
    async with three_nodes() as rig:
        rig.store(2, database(database_directory="." if target == TARGET else "18/docker"))
        assert (await rig.apply(text)).count("needs the mount at") == is_missed
        assert any("uses the existing data" in note for note in rig.notes) != is_missed


async def test_correcting_a_postgres_mount_warns_that_data_stays_in_the_anonymous_volume():
    """The named volume never had the database."""
    text = "services: {db: {image: 'postgres:17', volumes: ['data:TARGET']}}\nvolumes: {data: }"
    async with three_nodes() as rig:
        await rig.apply(text.replace("TARGET", "/var/lib/postgresql"))
        warnings = await rig.apply(text.replace("TARGET", TARGET))
        assert "does not get the database in its anonymous volume" in warnings
        assert "its database is in" not in warnings


async def test_a_renamed_compose_project_gets_one_warning_with_the_newest_volume_first():
    """Nodes report the unused volumes with the same key."""
    async with three_nodes() as rig:
        rig.store(2, database("a_data"), database("old_data", modified_unix_s=1.8e9))
        [warning] = (await rig.deploy()).splitlines()
        assert "If its project was renamed" in warning
        assert warning.index("volume old_data on n2") < warning.index("volume a_data on n2")


async def test_a_new_volume_in_place_of_an_anonymous_one_gets_a_warning():
    """After `down`, and while the service is deployed."""
    async with three_nodes() as rig:
        rig.store(2, database("f" * 64, project="shop"))
        assert f"{'f' * 64} on n2" in await rig.deploy(dry_run=True)
        assert "f" * 64 not in await rig.apply("services: {db: {image: postgres}}")
        assert "does not get the database in its anonymous volume" in await rig.deploy()


async def test_a_stopped_compose_database_container_gets_a_docker_rm_hint():
    """A reboot may start it before the task."""
    async with three_nodes() as rig:
        rig.store(2, database(writers=(DataWriter("shop-db-1", "shop", "db", TARGET, False, "."),)))
        await rig.deploy()
        assert "`docker rm shop-db-1`" in rig.notes[-1]


async def test_a_restore_beside_a_compose_container_gets_a_docker_rm_hint(tmp_path):
    """`dray stop` cannot end that container's use of the volume."""
    path = tmp_path / "data.tar"
    await asyncio.to_thread(shutil.make_archive, str(tmp_path / "data"), "tar", tmp_path)
    volume = StoredVolume("shop_data", "local", "shop", "data", users=("shop-db-1",))
    async with three_nodes() as rig:
        await rig.deploy()
        for number in (1, 2, 3):
            listing = StorageAnswer(volumes=(volume,) * (number == 2))
            rig.made.first.relays.scripts[node_id(number)] = [listing]
        status, _, error = await run_command(rig.made, "volume", "restore", str(path), "shop/data")
        assert (status, "`docker rm shop-db-1` on n2" in error) == (1, True), error


async def test_a_nodes_storage_lists_a_pinned_directory_once():
    """The node's response has several parts."""
    async with three_nodes() as rig:
        rig.store(2, database("/srv/db"))
        await rig.deploy("directory")
        rig.made.first.relays.scripts[node_id(2)] = [StorageAnswer(), StorageAnswer()]
        (directory,) = (await rig.client.list_storage("n2")).directories
        assert (directory.name, directory.mounted_by) == ("/srv/db", ("shop/db",))


async def test_a_service_without_mounts_is_warned_of_composes_anonymous_volume():
    """Only its image declares the volume."""
    writer = DataWriter("shop-web-1", "shop", "web", "/uploads")
    async with three_nodes() as rig:
        rig.store(2, DataEntry("f" * 64, has_content=True, writers=(writer,)))
        warnings = await rig.apply("services: {db: {image: postgres}, web: {image: web}}")
        assert "web starts empty at /uploads" in warnings


async def leave_behind(rig, name, **fields):
    """Store a volume with files, of the removed project `old`."""
    pin = VolumePin("old", name, node_id(2), is_made=True, **fields)
    await rig.made.write(Put(volume_key("old", name), encode(pin)))
    rig.store(2, DataEntry(name, True, project="old"))


@pytest.mark.parametrize(
    ("mount", "name", "key"),
    [("media:/m", "old_media", ""), ("/m", "f" * 64, "web.1.abcdef@/m")],
)
async def test_a_renamed_project_is_told_how_to_keep_files_that_are_no_database(mount, name, key):
    """With that name, it is placed on their node, and not warned again."""
    text = "services: {web: {image: web, volumes: ['MOUNT']}}\nvolumes: {media: {NAME}}"
    async with three_nodes() as rig:
        await leave_behind(rig, name, anonymous_key=key)
        warnings = await rig.apply(text.replace("MOUNT", mount).replace("NAME", ""), dry_run=True)
        assert f"`name: {name}`" in warnings
        named = text.replace("MOUNT", "media:/m").replace("NAME", f"name: {name}")
        assert not await rig.apply(named)
        assert rig.snapshot.volume_pins[VolumeKey("shop", name)].node_name == "n2"


async def test_a_renamed_project_is_reminded_of_the_protection_under_its_old_name():
    """Its data is found, and would have no replica."""
    async with three_nodes() as rig:
        await rig.apply("services: {web: {image: web}}", name="old")
        status, *output = await run_command(
            rig.made, "cluster", "protect", "-p", "old", "--copies", "2", "--yes"
        )
        assert status == 0, output
        await rig.client.remove_project("old")
        await leave_behind(rig, "/srv/files")
        warnings = await rig.apply("services: {web: {image: web, volumes: ['/srv/files:/f']}}")
        assert "dray cluster protect -p shop" in warnings
