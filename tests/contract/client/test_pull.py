"""A tag keeps its meaning until a pull, a build or `pull_policy` changes it."""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import InvalidRequest, NotFound, RevisionConflict
from dray.images import full_name
from dray.model import ImagePin
from dray.names import RequestId
from dray.scheduler.commands.core import tag_pins
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import project_key, rollout_key
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Delete, Put
from dray.views import ImageInfo, RolloutState, RunOptions
from tests.contract.client.commands import dray, run_command
from tests.contract.client.rig import FakeRelay, cluster, project_of, running, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task, node_id

TAG = "example.com/app:latest"
ONE, TWO, THREE = (f"sha256:{digit * 64}" for digit in "123")
SERVICES = {"web": {"image": TAG}, "worker": {"image": "example.com/app"}}


@pytest.fixture(autouse=True)
def _empty_host(tmp_path, monkeypatch):
    """Work in a new directory, without a Docker Engine."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")


class Shop:
    """A project in a cluster whose nodes ask a scripted registry."""

    def __init__(self, made, client, directory):
        self.made, self.client, self.file = made, client, directory / "compose.yaml"
        self.registry, self.node_tags, self.fetched, self.broken = {TAG: ONE}, {}, [], set()
        self.id_length = 12  # with containerd's store, the id is the whole digest
        self._open = made.first.relays.open
        made.first.environment.relays.open = self.open

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Respond for a node."""
        if image := request.fetch_image:
            self.fetched.append((node, image.reference.partition("@")[2]))
            error = NotFound("blob unknown", context={"image": image.reference})
            yield FakeRelay([error] if self.fetched[-1][1] in self.broken else [], request)
        elif query := request.inspect_images:
            pinned = {full_name(f"{tag}@{one}"): one for tag, one in self.registry.items()}
            found = self.registry | pinned if query.in_registry else self.node_tags
            digests = [found.get(full_name(lookup.reference)) for lookup in query.images]
            infos = [
                ImageInfo(index, digest, (digest,))
                if digest
                else ImageInfo(index, problem="denied")
                for index, digest in enumerate(digests)
            ]
            yield FakeRelay(
                [replace(i, image_id=i.image_id[-self.id_length :]) for i in infos], request
            )
        else:
            async with self._open(node, request) as relay:
                yield relay

    async def write(self, services):
        """Write the Compose file."""
        text = json.dumps({"name": "shop", "services": services})
        await asyncio.to_thread(self.file.write_text, text)

    async def run(self, *words):
        """Run a command that succeeds, and return its two outputs."""
        status, out, err = await run_command(self.made, *words)
        assert status == 0, err
        return out, err

    async def read_pins(self):
        """Return the digests of the deployed services, in the order of their names."""
        spec = (await self.client.get_project("shop")).spec
        return [service.image_pin and service.image_pin.digest for service in spec.services]

    async def up(self, *words):
        """Deploy, and return the digests."""
        _, self.err = await self.run("up", "-d", *words)
        return await self.read_pins()

    async def down(self):
        """Remove the project, and then its record, as the leader does."""
        await self.client.remove_project("shop")
        await self.made.write(Delete(project_key("shop")))


@contextlib.asynccontextmanager
async def deployed_shop(directory, services=SERVICES):
    """Yield a project that was deployed at ONE, while its tag now names TWO."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        shop = Shop(made, client, directory)
        await shop.write(services)
        await shop.up()
        shop.registry[TAG], shop.fetched = TWO, []
        yield shop


async def test_a_pull_changes_no_service_and_the_next_up_uses_its_result(tmp_path):
    """Not what the tag names by then, and for each service when its turn comes."""
    async with deployed_shop(tmp_path) as shop:
        task = a_task(1, a_slot(1, "web"))
        await shop.made.assign({2: [task]})
        shop.made.report(running(task))
        await shop.run("pull", "web")
        assert shop.fetched == [(node_id(2), TWO)]
        assert await shop.read_pins() == [ONE, ONE]
        shop.registry[TAG] = THREE
        assert await shop.up("web") == [TWO, ONE]
        assert await shop.up() == [TWO, TWO]


async def test_a_dry_run_lists_the_moved_tags_and_changes_nothing(tmp_path):
    """A service that is only built has no tag to ask for."""
    async with deployed_shop(tmp_path) as shop:
        await shop.write({**SERVICES, "new": {"image": "db:1"}, "own": {"build": "."}})
        shop.registry["db:1"] = THREE
        listed = json.loads((await dray(shop.made, "pull", "--dry-run", "--format", "json"))[1])
        assert [row["status"] for row in listed] == ["new", "skipped", "moved", "moved"]
        assert (listed[2]["current_digest"], listed[2]["newest_digest"]) == (ONE, TWO)
        assert "111111111111  222222222222" in (await shop.run("pull", "--dry-run"))[0]
        await shop.write(SERVICES)
        await shop.run("pull", "--policy", "missing")
        assert {digest for _, digest in shop.fetched} == {ONE}
        assert await shop.up() == [ONE, ONE]


async def test_a_failed_pull_keeps_its_tag_and_does_not_stop_the_others(tmp_path):
    """One registry refuses the tag, and one image does not arrive."""
    async with deployed_shop(tmp_path) as shop:
        services = {"db": {"image": "db:1"}, **SERVICES}
        await shop.write({**services, "typo": {"image": "example.com/ap"}})
        shop.registry["db:1"], shop.broken = THREE, {TWO}
        status, _, err = await run_command(shop.made, "pull", "-q")
        assert status == 1
        assert "for typo: denied" in err
        assert "blob unknown" in err
        await shop.run("pull", "--ignore-pull-failures")
        await shop.write(services)
        shop.registry["db:1"] = ONE
        assert await shop.up() == [THREE, ONE, ONE]


async def test_an_image_that_only_the_nodes_have_is_skipped_unless_a_registry_gave_it(tmp_path):
    """An outage of the registry is no success, even if the nodes' images look built."""
    async with deployed_shop(tmp_path) as shop:
        shop.registry["db:1"] = ONE
        await shop.write({"db": {"image": "db:1"}, "own": {"image": "own:1"}})
        await shop.run("pull", "db")
        shop.registry.clear()
        shop.node_tags, shop.id_length = {"db:1": ONE, "own:1": TWO}, len(ONE)
        assert "skipped" in (await shop.run("pull", "own"))[1]
        assert (await run_command(shop.made, "pull", "db"))[0] == 1


async def test_a_new_service_gets_the_projects_image_and_a_policy_moves_it_for_all(tmp_path):
    """`up --pull` also overrules a pull whose tag has moved back."""
    async with deployed_shop(tmp_path, {"web": SERVICES["web"]}) as shop:
        await shop.write(SERVICES)
        assert await shop.up() == [ONE, ONE]
        await shop.run("pull")
        shop.registry[TAG] = ONE
        assert await shop.up("--pull", "always") == [ONE, ONE]
        assert await shop.up() == [ONE, ONE]
        shop.registry[TAG] = THREE
        await shop.write({**SERVICES, "web": {"image": TAG, "pull_policy": "always"}})
        assert await shop.up() == [THREE, THREE]


async def test_up_takes_a_docker_pull_on_a_node_or_says_that_it_does_not(tmp_path):
    """The node's tag stays behind after `dray pull`, and that is no pull."""
    async with deployed_shop(tmp_path) as shop:
        shop.node_tags[TAG] = ONE
        await shop.run("pull")
        for _ in range(2):
            assert await shop.up() == [TWO, TWO]
            assert "is not used" not in shop.err
        shop.node_tags[TAG] = shop.registry[TAG] = THREE
        assert (await shop.up(), "is not used" in shop.err) == ([THREE, THREE], False)
        shop.node_tags[TAG] = f"sha256:{'4' * 64}"  # the registry does not confirm it
        assert (await shop.up(), "is not used" in shop.err) == ([THREE, THREE], True)


async def test_pull_never_deploys_only_an_image_that_a_node_has(tmp_path):
    """Nothing is stored or fetched for one that would have to come from its registry."""
    other = "example.com/other:1"
    async with deployed_shop(tmp_path, {"web": SERVICES["web"]}) as shop:
        assert await shop.up("--pull", "never") == [ONE]
        shop.registry[other] = THREE
        await shop.write({"web": {"image": other}})
        status, _, err = await run_command(shop.made, "up", "-d", "--pull", "never")
        assert (status, f"no node has {other}" in err) == (1, True)
        assert (await shop.read_pins(), shop.fetched) == ([ONE], [])
        shop.node_tags[full_name(f"{other}@{THREE}")] = THREE
        assert await shop.up("--pull", "never") == [THREE]


async def test_no_recreate_gives_the_new_release_only_to_a_service_with_added_replicas(tmp_path):
    """Scripts deploy with these flags, and must not end on the old image."""
    async with deployed_shop(tmp_path) as shop:
        assert await shop.up("--no-recreate", "--pull", "always") == [ONE, ONE]
        assert await shop.up("--no-recreate", "--pull", "always", "--scale", "web=2") == [TWO, ONE]


async def test_the_write_of_tags_is_checked_repeatable_and_bounded(monkeypatch):
    """Of removed projects, the longest unchanged one is forgotten first."""
    monkeypatch.setattr(tag_pins, "REMOVED_PROJECTS_MAX", 2)
    async with cluster() as made, made.client() as client:
        for digests in ({"App": ONE}, {TAG: "latest"}, {f"{TAG}@{ONE}": ONE}):
            with pytest.raises(InvalidRequest):
                await client.set_tag_pins("a", digests)
        with pytest.raises(RevisionConflict):
            await client.set_tag_pins("a", {TAG: ONE}, Write(if_revision=7))
        write = Write(request_id=RequestId("a" * 26))
        assert not (await client.set_tag_pins("a", {TAG: ONE}, write)).is_repeated
        assert (await client.set_tag_pins("a", {TAG: ONE}, write)).is_repeated
        for project in "bc":
            await client.set_tag_pins(project, {TAG: ONE})
        await client.set_tag_pins("c", {TAG: ""})
        assert [len((await client.list_tag_pins(name)).pins) for name in "abc"] == [0, 1, 0]


async def test_a_stored_login_is_listed_and_removed_without_a_new_revision():
    """The other login stays."""
    async with cluster() as made, made.client() as client:
        logins = dict.fromkeys(("example.com", "example.org"), b'{"auth": "bWU6eA=="}')
        await client.apply_project(project_of(a_service()), registry_credentials=logins)
        assert (await run_command(made, "registry", "rm", "-p", "shop", "example.org"))[0] == 0
        assert (await run_command(made, "registry", "rm", "-p", "shop", "example.org"))[0] != 0
        _, out = await dray(made, "registry", "ls", "-p", "shop", "--format", "json")
        assert [row["registry"] for row in json.loads(out)] == ["example.com"]
        assert "bWU6eA" not in out
        assert (await client.get_service("shop", "web")).service.record.revision == 1


async def test_a_tag_keeps_its_meaning_across_down_until_it_is_pulled(tmp_path):
    """The pull may come before or after the removal."""
    async with deployed_shop(tmp_path) as shop:
        await shop.down()
        assert await shop.up() == [ONE, ONE]
        await shop.run("pull")
        await shop.down()
        assert await shop.up() == [TWO, TWO]
        await shop.down()
        shop.registry[TAG] = THREE
        await shop.run("pull")
        shop.registry.clear()
        assert await shop.up() == [THREE, THREE]


async def test_a_reverted_service_keeps_its_image_until_the_next_pull(tmp_path):
    """`down` and `up` give what `up` alone gives."""
    async with deployed_shop(tmp_path) as shop:
        await shop.run("pull")
        await shop.up()
        await shop.client.revert_service("shop", "web", 1)
        assert await shop.up() == [ONE, TWO]
        await shop.down()
        assert await shop.up() == [ONE, TWO]
        await shop.run("pull")
        assert await shop.up("--no-recreate") == [ONE, TWO]
        assert await shop.up() == [TWO, TWO]


@pytest.mark.parametrize("door", ["files", "spec"])
async def test_the_clusters_own_deployments_follow_the_same_tags(tmp_path, door):
    """Git syncs use the door for files."""
    async with deployed_shop(tmp_path, {"web": SERVICES["web"]}) as shop:

        async def apply():
            if door == "spec":
                await shop.client.apply_project(project_of(a_service(image=TAG)))
            else:
                files = {"compose.yaml": f"services: {{web: {{image: '{TAG}'}}}}"}
                await shop.client.apply_compose(files, project="shop")
            return await shop.read_pins()

        await shop.down()
        assert await apply() == [ONE]
        await shop.client.set_tag_pins("shop", {"example.com/app": THREE})
        assert await apply() == [THREE]


async def test_a_run_of_a_service_that_is_not_deployed_keeps_its_tag(tmp_path):
    """Migrations and backup tools live in profiles."""
    async with deployed_shop(tmp_path) as shop:
        tool = replace(a_service("tool", image="job:1"), image_pin=ImagePin(ONE))
        await shop.client.run_service("shop", "tool", options=RunOptions(spec=tool))
        shop.registry["job:1"] = TWO
        await shop.write({"tool": {"image": "job:1"}})
        await shop.run("up", "-d")
        assert shop.made.first.mirror.snapshot.services[a_key("tool")].spec.image_pin.digest == ONE


async def test_a_dry_run_tells_a_waiting_pull_from_a_rolled_back_one(tmp_path):
    """In neither case does the service run what its tag names."""

    async def read_row():
        out, _ = await shop.run("pull", "--dry-run", "web")
        return " ".join(out.splitlines()[1].split()[2:])

    async with deployed_shop(tmp_path) as shop:
        moved = "111111111111 222222222222 moved"
        assert await read_row() == moved
        await shop.run("pull")
        assert await read_row() == f"{moved}: it is pulled, so the next deployment uses it"
        await shop.up()
        assert await read_row() == "222222222222 222222222222 current"
        verdict = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, 1, 2)
        await shop.made.write(Put(rollout_key(a_key("web")), encode(verdict)))
        assert await read_row() == f"{moved}: the update to it was rolled back"


@pytest.mark.parametrize("commands", [["pull", "up -d"], ["pull"]])
async def test_a_slow_deployment_does_not_undo_a_pull(commands, tmp_path, monkeypatch):
    """It has chosen the old image already, and plans again."""
    write = ProjectWriteHandlers.apply_spec

    async def write_later(*arguments, **options):
        monkeypatch.setattr(ProjectWriteHandlers, "apply_spec", write)
        for command in commands:
            await shop.run(*command.split())
        return await write(*arguments, **options)

    async with deployed_shop(tmp_path) as shop:
        await shop.write({**SERVICES, "tool": SERVICES["web"]})
        monkeypatch.setattr(ProjectWriteHandlers, "apply_spec", write_later)
        assert await shop.up() == [TWO] * 3
