"""Previews come and go with their branches, and share nothing with production."""

import asyncio
from dataclasses import replace

import pytest

from dray.cluster.commit_builds import TreeEntry
from dray.errors import AlreadyExists, FailedPrecondition, PermissionDenied, Unavailable
from dray.images import project_image_name
from dray.model import MountKind, ProjectSpec, ServiceKey
from dray.scheduler.features.images.lookups import PULL_FAILURE_HINT
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.features.projects.compose.conversion import convert_bundle
from dray.scheduler.features.projects.pipeline.images import ImageStep
from dray.scheduler.features.sync import previews as loops
from dray.scheduler.features.sync.core.previews import branches, removal
from dray.scheduler.features.sync.git import Repository
from dray.scheduler.planning.reconcile.actions import DeleteProject
from dray.scheduler.planning.reconcile.data.protection import resolve_defaults
from dray.scheduler.planning.round.transactions import _operations_for_change
from dray.scheduler.state.core.ingress.routes import ingress_targets
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import IngressKey, ProjectRecord, VolumePin
from dray.scheduler.store.core.volume_records import ProtectionRecord
from dray.scheduler.store.interface import Put
from dray.utils.backoff import Backoff
from dray.views import (
    ProjectFile,
    ProtectionDefaults,
    Role,
    StorageAnswer,
    StoredImage,
    SyncSpec,
    SyncState,
    User,
)
from tests.contract.client.rig import DEADLINE_S
from tests.contract.sync.rig import compose, fetch, run_in_background, sync_rig
from tests.support.builders import a_node

pytestmark = pytest.mark.usefixtures("loader_in_thread", "long_timeouts")
ROUTE = {"ingress": [{"host": "${DRAY_PREVIEW:-www}.example.com", "port": 80}]}
SITE = compose(1, **{"x-dray": ROUTE})
PRODUCTION_WEB = {
    "container_name": "shop-web",
    "env_file": [".env", "prod.env"],
    "ports": ["8080:80"],
    "cap_add": ["CHOWN", "SYS_NICE"],
    "sysctls": {"net.ipv6.conf.all.disable_ipv6": 1},
    "oom_kill_disable": True,
    "labels": {"traefik.enable": "true"},
    "networks": {"edge": {}},
    "secrets": ["file", "variable"],
    "volumes": [
        "data:/data",
        "/srv/uploads:/uploads",
        "/etc/letsencrypt:/tls:ro",
        "./.env:/app/.env:ro",
        "./prod.env:/app/prod.env:ro",
        "./password.txt:/app/password:ro",
    ],
    "x-dray": {
        "priority": 10,
        "ingress": [{"host": "${DOMAIN}", "port": 80}, {"host": "api.example.com", "port": 80}],
    },
}


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch):
    """Retry a conflicting write at once."""
    monkeypatch.setattr(loops, "_BACKOFF", Backoff(0.01, 0.05))


async def git(rig, *arguments):
    """Run git in the repository."""
    return await asyncio.to_thread(rig.remote.git, *arguments)


def list_previews(rig):
    """Return the branches of the stored previews, by project."""
    return {s.project: s.spec.branch for s in branches.list_previews(rig.snapshot, "shop")}


async def wait_until(rig, condition):
    """Wait until the store meets a condition."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await rig.made.first.mirror.wait_changed(rig.snapshot.revision)


async def settle(rig, *projects):
    """Request a run, and return the previews once exactly these exist and have run."""
    await rig.client.run_sync("shop")

    def is_settled():
        syncs = branches.list_previews(rig.snapshot, "shop")
        has_run = all(sync.finished_run == sync.requested_run for sync in syncs)
        return has_run and {sync.project for sync in syncs} == set(projects)

    await wait_until(rig, is_settled)
    return (await rig.client.list_syncs("shop")).syncs[1:]


async def delete_removed_projects(rig):
    """Delete removed projects as the planner does once their tasks and volumes are gone."""
    while True:
        snapshot = rig.snapshot
        for name, record in snapshot.projects.items():
            if record.is_removing:
                assert record.remove_volumes
                await rig.made.write(*_operations_for_change(snapshot, DeleteProject(name, "")))
        await rig.made.first.mirror.wait_changed(snapshot.revision)


async def test_production_file_gives_a_preview_that_shares_nothing(remote):
    """Each of its keys would lead to production's data, secrets or visitors."""
    top = {
        "volumes": {"data": {"name": "shop-data"}},
        "networks": {"edge": {"name": "edge"}},
        "secrets": {"file": {"file": "password.txt"}, "variable": {"environment": "TOKEN"}},
    }
    files = compose(1, top=top, **PRODUCTION_WEB) | {
        ".env": "DOMAIN=shop.example.com\nTOKEN=live-token\n",
        "prod.env": "DATABASE=live-database\n",
        "password.txt": "live-password",
        "preview.env": "DOMAIN=${DRAY_PREVIEW}.preview.example.com\nTOKEN=test-token\n",
    }
    async with sync_rig(remote) as rig:
        await rig.add(files, previews=("feature/*",), preview_env_files=("preview.env",))
        production = rig.snapshot.services[ServiceKey("shop", "web")]
        await git(rig, "branch", "feature/Login")
        await git(rig, "branch", "other")
        await git(rig, "update-ref", "refs/pull/1/heads/feature/fork", "HEAD")
        (preview,) = await settle(rig, name := "shop--feature-login")

        assert (preview.state, preview.preview_of) == (SyncState.SYNCED, "shop"), preview.problems
        assert preview.urls == ("https://feature-login.preview.example.com",)
        assert any("api.example.com" in warning for warning in preview.warnings)
        record, project = (
            rig.snapshot.services[ServiceKey(name, "web")],
            rig.snapshot.projects[name],
        )
        task = record.spec.task
        assert (record.spec.ports, task.container.labels, task.container_name) == ((), (), "")
        assert task.networks[0].aliases == ("shop-web",)
        assert MountKind.BIND not in {mount.kind for mount in task.container.mounts}
        assert (task.container.security.cap_add, task.container.security.sysctls) == (
            ("CHOWN",),
            (),
        )
        assert record.spec.dray.priority < 0
        assert record.has_project_image
        parts = (*project.spec.volumes, *project.spec.networks, *project.spec.secrets)
        assert all(part.name.startswith(f"{name}_") for part in parts)
        store = rig.made.first.store
        stored = b"".join(
            [(await store.get(key)).item.value for key in rig.snapshot.mod_revisions if name in key]
        )
        assert b"test-token" in stored
        assert b"live-" not in stored
        assert rig.snapshot.services[ServiceKey("shop", "web")] == production
        assert keys.sync_key(name) not in rig.snapshot.mod_revisions  # an older leader would run it

        defaults = ProtectionRecord((ProtectionDefaults(copies=2, backup_target="s3"),))
        protected = replace(rig.snapshot, protection=defaults)
        assert resolve_defaults(protected, "shop").copies == 2
        assert resolve_defaults(protected, name) == ProtectionDefaults()


def test_builds_and_directories_get_no_file_of_production():
    """A build's secret has the preview's value, although the file that it names is gone."""
    web = {
        "build": {"context": ".", "secrets": ["key"]},
        "env_file": "config/production.env",
        "volumes": ["./config:/config:ro"],
    }
    texts = compose(1, top={"secrets": {"key": {"file": "config/key"}}}, **web) | {
        "Dockerfile": "FROM scratch\nCOPY . .\n",
        "config/key": "live-key",
        "config/production.env": "A=live-value",
        "preview.env": "A=test-value",
    }
    bundle = ComposeBundle(
        [ProjectFile(path, text.encode()) for path, text in texts.items()],
        project_name="shop--x",
        env_files=("preview.env",),
        entries=[TreeEntry(path, "100644", blob_id=text) for path, text in texts.items()],
        preview_label="x",
        preview_seed=b"seed",
    )
    loaded = convert_bundle(bundle, ProjectSpec)
    (build,), (secret,) = loaded.builds, loaded.project.secrets
    assert [variable.value for variable in build.step.variables] == [secret.content]
    blobs = {entry.path: entry.blob_id for entry in build.entries}
    assert (blobs.get("config/key"), blobs["config/production.env"]) == (None, "A=test-value")
    assert {config.content for config in loaded.project.configs} == {
        secret.content,
        b"A=test-value",
    }


async def test_branch_cannot_ask_for_more(remote):
    """An admin's sync confines its previews too, and so does an admin's own command."""
    async with sync_rig(remote) as rig:
        site = {"ingress": [{"host": "x.example.com", "port": 80}]}
        await rig.add(compose(1, **{"x-dray": site}), previews=("*",))
        await git(rig, "checkout", "-b", "x")
        top = {
            "volumes": {"data": {"external": True, "name": "shop_data"}},
            "secrets": {"key": {"external": True, "name": "shop_key"}},
        }
        mounts = ["data:/data", "/var/run/docker.sock:/var/run/docker.sock"]
        await rig.commit(compose(2, top=top, secrets=["key"], volumes=mounts, **{"x-dray": site}))
        (preview,) = await settle(rig, "shop--x")
        assert preview.state is SyncState.SYNCED, preview.problems
        spec = rig.snapshot.projects["shop--x"].spec
        names = [(part.name, part.external) for part in (*spec.volumes, *spec.secrets)]
        assert names == [("shop--x_shop_data", False), ("shop--x_shop_key", False)]
        web = rig.snapshot.services[ServiceKey("shop--x", "web")].spec
        assert [mount.source for mount in web.task.container.mounts] == ["data"]
        assert web.dray.ingress == ()  # the name has the label, but not from the variable

        host = "${DRAY_PREVIEW}.example.com"
        route = {"ingress": [{"host": host, "path": "/pay", "port": 80}]}
        for keys_of_web, cause in (
            ({"privileged": True}, "a preview may not use: services.web.privileged"),
            ({"x-dray": route}, "x.example.com belongs to another project"),
        ):
            await rig.commit(compose(3, **keys_of_web))
            head = await git(rig, "rev-parse", "HEAD")
            await rig.client.run_sync("shop")
            await wait_until(rig, lambda: head[:8] in rig.snapshot.syncs["shop--x"].problem)  # noqa: B023
            assert cause in rig.snapshot.syncs["shop--x"].problem
        with pytest.raises(AlreadyExists, match="is a preview"):
            await rig.client.apply_project(ProjectSpec("shop--x"))
        with pytest.raises(FailedPrecondition, match="is a preview"):
            await rig.client.set_sync("shop--x", SyncSpec(str(remote.directory)), replace=True)


async def test_production_takes_a_host_name_from_a_preview(remote):
    """A branch's name must not block a site that comes later."""
    async with sync_rig(remote) as rig:
        await rig.add(SITE, previews=("*",))
        await git(rig, "branch", "api")
        await settle(rig, "shop--api")
        route = {"ingress": [{"host": "api.example.com", "port": 80}]}
        assert (await rig.push(compose(2, **{"x-dray": route}))).state is SyncState.SYNCED
        assert [target.service.project for target in ingress_targets(rig.snapshot)] == ["shop"]


async def test_names_and_the_limit(remote):
    """Every branch gets a label of its own, and never an existing project."""
    async with sync_rig(remote) as rig:
        await rig.client.apply_project(ProjectSpec("shop--mine"))
        await rig.commit(SITE)
        for name in ("a/b", "a_b", "mine", "x" * 100, "日本"):
            await git(rig, "branch", name)
        await rig.add(SITE, previews=("*",), previews_max=4)
        await wait_until(rig, lambda: len(list_previews(rig)) == 4)
        labels = {branch: project[6:] for project, branch in list_previews(rig).items()}
        assert [labels[name][:-6] for name in ("a_b", "mine", "x" * 100)] == [
            "a-b-",
            "mine-",
            "x" * 33 + "-",
        ]
        assert labels["a/b"] == "a-b"
        note = (await rig.wait()).problems[-1]
        assert note == "the limit of 4 is reached (--max-previews); no preview for 日本"


async def test_only_an_answer_removes_a_preview(remote, monkeypatch):
    """A listing without the sync's own branch, a pause and a lost pattern delete nothing."""
    failed = asyncio.Event()
    poll = loops.BranchFollower._poll

    async def watch_poll(follower, parent):
        try:
            await poll(follower, parent)
        except Exception:
            failed.set()
            raise

    monkeypatch.setattr(loops.BranchFollower, "_poll", watch_poll)
    async with sync_rig(remote) as rig, run_in_background(delete_removed_projects(rig)):
        await rig.add(SITE, previews=("*",))
        await git(rig, "branch", "x")
        await settle(rig, "shop--x")
        head = await git(rig, "rev-parse", "HEAD")
        for name in ("main", "x"):
            await git(rig, "update-ref", "-d", f"refs/heads/{name}")
        await rig.client.run_sync("shop")
        await asyncio.wait_for(failed.wait(), DEADLINE_S)
        assert not rig.snapshot.syncs["shop--x"].preview.is_removing
        for name in ("main", "x"):
            await git(rig, "update-ref", f"refs/heads/{name}", head)

        await rig.client.pause_sync("shop", is_paused=True)
        assert {sync.state for sync in (await rig.client.list_syncs()).syncs} == {SyncState.PAUSED}
        parent = rig.snapshot.syncs["shop"]
        spec = replace(parent.spec, previews=())
        old = replace(parent, spec=spec, branches=(), is_paused=False)  # as an older leader writes
        await rig.made.write(Put(keys.sync_key("shop"), encode(old)))
        await wait_until(rig, lambda: rig.snapshot.syncs["shop"].branches)
        assert not rig.snapshot.syncs["shop--x"].preview.is_removing

        await rig.client.set_sync("shop", spec, replace=True)
        await settle(rig)


async def test_idle_branch_loses_its_preview_until_its_next_commit(remote):
    """That holds for one that was idle before, and for a preview that a user removes."""
    async with sync_rig(remote) as rig, run_in_background(delete_removed_projects(rig)):
        await rig.commit(SITE)
        text = (await git(rig, "cat-file", "commit", "HEAD")).splitlines()[0]
        commit = remote.directory / ".git" / "old-commit"
        person = "a <a@example.com> 1000000000 +0000"
        await asyncio.to_thread(
            commit.write_text, f"{text}\nauthor {person}\ncommitter {person}\n\nold\n"
        )
        await git(
            rig, "branch", "abandoned", await git(rig, "hash-object", "-wt", "commit", str(commit))
        )
        await git(rig, "branch", "x")
        await rig.add(SITE, previews=("*",))
        await settle(rig, "shop--x")
        parent, now_unix_s = rig.snapshot.syncs["shop"], rig.made.first.environment.clock.unix_s()
        assert not list(branches.plan_previews(rig.snapshot, parent, now_unix_s + 13 * 86_400))
        (expired,) = branches.plan_previews(rig.snapshot, parent, now_unix_s + 14 * 86_400)
        assert expired.preview.is_removing

        await rig.client.remove_sync("shop--x")
        await git(rig, "branch", "y")
        await settle(rig, "shop--y")
        await git(rig, "branch", "-f", "x", "main")
        await settle(rig, "shop--x", "shop--y")


async def test_removal_takes_only_the_previews_own_volumes_and_images(remote):
    """It includes the volumes of earlier commits, and spares a project that a user has taken."""
    async with sync_rig(remote) as rig:
        await rig.add(SITE, previews=("*",))
        await git(rig, "branch", "x")
        await git(rig, "branch", "y")
        await settle(rig, "shop--x", "shop--y")
        pins = (
            VolumePin("shop--x", "shop--x_earlier", a_node(1).node_id, 0.0),
            VolumePin("shop--x", "shop--x_found", a_node(1).node_id, 0.0, is_adopted=True),
        )
        taken = ProjectRecord(ProjectSpec("shop--y"))  # by `dray up` under an older leader
        await rig.made.write(
            Put(keys.project_key("shop--y"), encode(taken)),
            *(Put(keys.volume_key(pin.project, pin.volume), encode(pin)) for pin in pins),
        )
        await rig.client.remove_sync("shop")
        await wait_until(rig, lambda: rig.snapshot.projects["shop--x"].is_removing)
        await wait_until(rig, lambda: "shop--y" not in rig.snapshot.syncs)
        projects = rig.snapshot.projects
        assert [volume.name for volume in projects["shop--x"].spec.volumes] == ["shop--x_earlier"]
        assert projects["shop--y"] == taken
        assert "shop--x" in rig.snapshot.syncs  # until the planner has deleted the project
        own, other = (project_image_name(name, "app:0") for name in ("shop--x", "shop--xy"))
        image = StoredImage("sha256:1", (own, other, "app:1"))
        assert removal.list_image_names(rig.snapshot, "shop--x", [image]) == [own]


async def test_removal_waits_for_a_node_that_is_down(remote, monkeypatch):
    """Another leader finishes it, and the node loses the preview's images."""
    name, missed, removed = project_image_name("shop--x", "app:1"), asyncio.Event(), []

    async def ask_absent(*_):
        missed.set()
        raise Unavailable("the node is down")

    async def ask_present(_relays, _node_id, request, *_):
        removed.extend(request.remove_storage.images if request.remove_storage else ())
        return [StorageAnswer(images=(StoredImage("sha256:1", (name,)),))] * bool(request.storage)

    async with sync_rig(remote) as rig, run_in_background(delete_removed_projects(rig)):
        await rig.add(SITE, previews=("*",))
        await git(rig, "branch", "x")
        await settle(rig, "shop--x")
        await rig.made.register(a_node(1))
        monkeypatch.setattr(loops, "ask_node", ask_absent)
        await rig.client.remove_sync("shop")
        await asyncio.wait_for(missed.wait(), DEADLINE_S)
        await rig.term.aclose()
        assert "being removed" in (await rig.client.list_syncs()).syncs[0].problems[-1]
        monkeypatch.setattr(loops, "ask_node", ask_present)
        await rig.begin_term()
        await wait_until(rig, lambda: not rig.snapshot.syncs)
        assert removed == [name]


async def test_node_that_is_down_does_not_fill_the_limit(remote, monkeypatch):
    """At the cluster's limit, a removal leaves its images to that node."""

    async def ask_absent(*_):
        raise Unavailable("the node is down")

    monkeypatch.setattr(branches, "PREVIEWS_MAX", 1)
    monkeypatch.setattr(loops, "ask_node", ask_absent)
    async with sync_rig(remote) as rig, run_in_background(delete_removed_projects(rig)):
        await rig.add(SITE, previews=("*",))
        await git(rig, "branch", "x")
        await settle(rig, "shop--x")
        await rig.made.register(a_node(1))
        await git(rig, "branch", "-D", "x")
        assert await settle(rig) == ()


async def test_user_needs_the_right_to_the_previews(remote, https):
    """The sync is refused at once, and not at its first branch."""
    async with (
        sync_rig(remote) as rig,
        rig.add_user(User("team", Role.DEPLOYER, projects=("shop",))) as team,
    ):
        with pytest.raises(PermissionDenied, match=r"may not change the projects shop--\*"):
            await team.set_sync("shop", SyncSpec(https[0], previews=("*",)))


async def test_fifty_previews_leave_no_key(remote, monkeypatch):
    """Half go with their branches, and half with their sync while there is no leader."""
    top = {"volumes": {"data": {}}, "secrets": {"key": {"environment": "KEY"}}}
    files = compose(1, top=top, secrets=["key"], volumes=["data:/data"], **{"x-dray": ROUTE})
    async with sync_rig(remote) as rig, run_in_background(delete_removed_projects(rig)):
        await rig.add(files | {".env": "KEY=1"}, previews=("*",), previews_max=50)
        before = set(rig.snapshot.mod_revisions)
        tree = await asyncio.to_thread(fetch, remote.directory.parent, remote.directory)
        monkeypatch.setattr(Repository, "read_head", lambda _: tree.commit)  # saves 350 processes
        monkeypatch.setattr(Repository, "fetch_files", lambda *_: tree)
        await git(rig, "fetch", "-q", ".", *(f"main:b{number}" for number in range(50)))
        names = [f"shop--b{number}" for number in range(50)]
        assert {sync.state for sync in await settle(rig, *names)} == {SyncState.SYNCED}
        key = IngressKey("b0.example.com", b"", "")
        await rig.made.write(Put(keys.ingress_key(key.name), encode(key)))

        await git(rig, "branch", "-D", *(f"b{number}" for number in range(25)))
        await settle(rig, *names[25:])
        await rig.term.aclose()
        await rig.client.remove_sync("shop")
        await rig.begin_term()
        await wait_until(rig, lambda: not rig.snapshot.syncs)

        rings = (keys.prefix_of(keys.KeyKind.EVENT), keys.prefix_of(keys.KeyKind.REQUEST))
        added = rig.snapshot.mod_revisions.keys() - before
        assert [key for key in added if not key.startswith(rings)] == []
        assert rig.images == {"web": "app:1"}


async def test_a_preview_gets_only_advice_that_applies_to_it(remote, monkeypatch):
    """It has no backups, no logins of its own, and none of the nodes' images."""

    async def refuse(*_, **_options):
        raise FailedPrecondition("cannot pull", hint=PULL_FAILURE_HINT)

    database = {"image": "postgres:17", "volumes": ["data:/var/lib/postgresql/data"]}
    files = compose(1, top={"volumes": {"data": {}}}, **database)
    async with sync_rig(remote) as rig:
        assert "has no backup" in str((await rig.add(files, previews=("feature/*",))).warnings)
        await git(rig, "branch", "feature/a")
        (preview,) = await settle(rig, "shop--feature-a")
        assert (preview.state, "backup" in str(preview.warnings)) == (SyncState.SYNCED, False)
        monkeypatch.setattr(ImageStep, "fetch", refuse)
        await git(rig, "branch", "feature/b")
        _, preview = await settle(rig, "shop--feature-a", "shop--feature-b")
        assert "no image that only a node has" in preview.problems[0]
        assert "`dray sync set shop --registry-auth" in preview.problems[0]
