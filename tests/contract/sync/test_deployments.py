"""What a sync applies, what it leaves alone, and the state that it reports."""

import asyncio
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import AlreadyExists, FailedPrecondition, RevisionConflict
from dray.model import AttemptState, ContentKind, EnvVar
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.lookups import PULL_FAILURE_HINT
from dray.scheduler.features.projects.pipeline import images
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import JobVerdict, RolloutVerdict, ScalingVerdict
from dray.scheduler.store.interface import Put
from dray.views import RolloutState, SyncCredentials, SyncSpec, SyncState
from tests.contract.client.commands import run_command
from tests.contract.client.rig import project_of, running, with_nodes
from tests.contract.sync.rig import compose, sync_rig
from tests.support.builders import a_key, a_service, a_slot, a_task, an_id
from tests.support.fakes.sops import encrypt, install_fake_sops

pytestmark = pytest.mark.usefixtures("loader_in_thread")
WEB = a_key("web")
ONE_REPLICA = {"replicas": 1}


async def end_rollout(rig, state):
    """Store the verdict about web's update to revision 2."""
    await rig.made.write(Put(keys.rollout_key(WEB), encode(RolloutVerdict(WEB, state, 1, 2))))


async def test_polling_deploys_a_commit_while_another_remote_hangs(remote, hanging_url):
    """The revision has the commit and the user; an unrelated commit writes no project."""
    async with sync_rig(remote) as rig:
        await rig.client.set_sync("stuck", SyncSpec(hanging_url))
        assert (await rig.add(compose(1), interval_s=1.0)).state is SyncState.SYNCED
        commit = await rig.commit(compose(2))
        await rig.wait(lambda sync: sync.commit == commit)
        record, project = rig.snapshot.services[WEB], rig.snapshot.projects["shop"]
        assert (record.revision, record.git_commit, record.by) == (2, commit, "root")
        assert project.source.git_url == str(remote.directory)
        assert (project.source.commit.id, project.source.commit.has_changes) == (commit, False)
        assert project.source.commit.subject
        sync = await rig.push({"README": "text"})
        assert (sync.state, sync.commit != commit) == (SyncState.SYNCED, True)
        assert rig.snapshot.projects["shop"] is project
        assert (await rig.client.list_syncs("stuck")).syncs[0].state is SyncState.PENDING


@pytest.mark.slow
async def test_commits_that_are_invalid_or_read_host_files_fail_and_deploy_nothing(
    remote, tmp_path, monkeypatch
):
    """Nor can they read the manager's files or variables, or run a command."""
    outside, marker = tmp_path / "outside", tmp_path / "ran"
    await asyncio.to_thread(outside.write_text, "A=private")
    monkeypatch.setenv("OF_MANAGER", "private")
    command = {"secrets": {"s": {"x-dray": {"command": ["touch", str(marker)]}}}}
    good = compose(1, "db") | {".env": "A=1", "compose.override.yaml": "services: {}"}
    cases = (
        ({"compose.yaml": "services: ["}, "compose.yaml:"),
        *(({name: "\n"}, "emptied") for name in (".env", "compose.yaml")),
        ({"compose.yaml": "services: {}"}, "no service"),
        *(({name: None}, f"{name} was deleted") for name in good),
        ({".env": outside}, "symbolic link"),
        (compose(2, env_file=str(outside)), "outside"),
        (compose("${OF_MANAGER:?}"), "OF_MANAGER"),
        (compose(2, secrets=["s"], top=command), "command"),
    )
    async with sync_rig(remote) as rig:
        first = await rig.add(good, remove_orphans=True)
        services = rig.snapshot.services
        for files, problem in cases:
            sync = await rig.push(good | files)
            assert (sync.state, sync.commit) == (SyncState.ERROR, first.commit), files
            assert problem in sync.problems[0]
        assert (await rig.push(good)).state is SyncState.SYNCED
        await asyncio.to_thread(remote.git, "branch", "-m", "x/refs/heads/main")
        assert (await rig.run()).problems == ("the repository has no branch main",)
        assert rig.snapshot.services is services
    assert not await asyncio.to_thread(marker.exists)


async def test_remove_orphans_removes_services_only_on_a_fast_forward_or_forced_run(remote):
    """And only with `remove_orphans`; what stays is drift until a forced run."""
    async with sync_rig(remote) as rig:
        await rig.add(compose(1, "a", "b", "c"))
        assert (await rig.push(compose(1, "b", "c"))).drift == ("a is not in the repository",)
        await rig.add({}, remove_orphans=True)
        await rig.push(compose(1, "c"), "--amend")
        assert rig.images.keys() == {"web", "a", "b", "c"}
        await rig.push(compose(1))
        assert rig.images.keys() == {"web", "a", "b"}
        assert (await rig.run(force=True)).state is SyncState.SYNCED
        assert rig.images.keys() == {"web"}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["automatic", "service", "project"])
async def test_a_rolled_back_commit_is_not_retried(remote, how):
    """Not by a new leader, an unrelated commit, or a reset of the branch; only by `force`."""
    async with sync_rig(remote) as rig:
        await rig.add(compose(1))
        bad = (await rig.push(compose(2))).commit
        if how == "automatic":
            await end_rollout(rig, RolloutState.ROLLED_BACK)
        elif how == "service":
            await rig.client.revert_service("shop", "web", to_revision=1)
        else:
            await rig.client.revert_project("shop")
        record = rig.snapshot.services[WEB]
        await rig.begin_term()
        assert (await rig.run()).state is SyncState.ROLLED_BACK
        assert (await rig.push({"README": "text"})).state is SyncState.ROLLED_BACK
        assert rig.snapshot.services[WEB] is record
        assert (await rig.push(compose(1))).state is SyncState.SYNCED
        await asyncio.to_thread(remote.git, "reset", "--hard", bad)
        assert ((await rig.run()).state, rig.images) == (SyncState.ROLLED_BACK, {"web": "app:1"})
        await rig.run(force=True)
        assert rig.images == {"web": "app:2"}


async def test_sync_state_is_progressing_failed_or_unknown_instead_of_synced(remote):
    """Nor is anything without a leader."""
    async with sync_rig(remote) as rig:
        await rig.add(compose(1))
        assert (await rig.push(compose(2, deploy=ONE_REPLICA))).state is SyncState.PROGRESSING
        await end_rollout(rig, RolloutState.PAUSED)
        assert (await rig.push({"README": "text"})).state is SyncState.FAILED
        rig.made.lead_nobody()
        assert (await rig.wait()).state is SyncState.UNKNOWN


async def test_a_new_leader_finishes_an_interrupted_commit(remote, monkeypatch):
    """While its images are pulled, which can take minutes, the sync is not synced."""
    async with sync_rig(remote) as rig:
        await rig.add(compose(1))
        began = asyncio.Event()

        async def hang(*_):
            began.set()
            await asyncio.Future()

        with monkeypatch.context() as patch:
            patch.setattr(rig.made.first.syncs, "apply_commit", hang)
            await rig.commit(compose(2))
            await rig.begin_term()
            await began.wait()
            assert (await rig.client.list_syncs()).syncs[0].state is SyncState.PENDING
        await rig.begin_term()
        assert ((await rig.wait()).state, rig.images) == (SyncState.SYNCED, {"web": "app:2"})


@pytest.mark.parametrize("ending", ["exit", "force"])
async def test_a_commit_waits_for_a_running_migration(remote, monkeypatch, ending):
    """Even for one that starts while the commit's images are pulled."""
    task = a_task(1, a_slot(1, "migrate"))
    text = """services:
      migrate: {image: "app:$TAG", pull_policy: never}
      web:
        image: app:1
        pull_policy: never
        depends_on: {migrate: {condition: service_completed_successfully}}
    """
    monkeypatch.setattr("dray.scheduler.features.sync.worker._RETRY_INTERVAL_S", 0.1)
    async with sync_rig(remote) as rig:
        await rig.add({"compose.yaml": text, ".env": "TAG=1"})

        async def start_migration(*_, **_options):
            await with_nodes(rig.made, 1)
            await rig.made.assign({1: [task]})
            rig.made.report(running(task))
            rig.made.lead()
            return []

        with monkeypatch.context() as patch:
            patch.setattr(images.ImageStep, "fetch", start_migration)
            commit = await rig.commit({".env": "TAG=2"})
            await rig.client.run_sync("shop")
            await rig.wait(lambda _: rig.snapshot.syncs["shop"].finished_run == 2)
        (sync,) = (await rig.client.list_syncs()).syncs
        assert (sync.state, rig.images["migrate"]) == (SyncState.PENDING, "app:1")
        assert "waits for migrate" in sync.problems[0]
        if ending == "force":
            await rig.run(force=True)
        else:
            rig.made.report(replace(running(task), state=AttemptState.FAILED, exit_code=1))
            rig.made.lead()
        await rig.wait(lambda sync: sync.commit == commit)


async def test_a_commit_that_drops_a_restart_policy_says_so_in_one_event(remote):
    """An earlier release has stored such a policy for a file that had none."""
    plain = {"deploy": {}, "scale": 0}
    async with sync_rig(remote) as rig:
        await rig.add(compose(1, restart="always", **plain))
        for version in (2, 3):
            await rig.push(compose(version, **plain))
        events = [event for batch in rig.snapshot.events.values() for event in batch]
        (event,) = (event for event in events if event.reason == "restart dropped")
        assert "no longer restarted when they exit: web;" in event.message


async def test_a_new_commit_runs_a_completed_job_again_but_a_poll_does_not(remote):
    """Its files may be in a directory that the commit has changed."""
    slot = a_slot(1, "migrate")
    text = """services:
      migrate: {image: "app:1", pull_policy: never, deploy: {mode: replicated-job}}
      web: {image: "app:$TAG", pull_policy: never, scale: 0}
    """
    async with sync_rig(remote) as rig:
        await rig.add({"compose.yaml": text, ".env": "TAG=1"})
        await rig.made.write(Put(keys.job_key(slot), encode(JobVerdict(slot, 1, 0))))
        await rig.run()
        assert rig.snapshot.services[slot.service_key].revision == 1
        await rig.push({".env": "TAG=2"})
        assert rig.snapshot.services[slot.service_key].revision == 2


async def test_a_failed_pull_suggests_the_registry_auth_flag(remote, monkeypatch):
    """`docker login` alone does not reach a sync."""

    async def refuse(*_, **_options):
        raise FailedPrecondition("cannot pull", hint=PULL_FAILURE_HINT)

    monkeypatch.setattr(images.ImageStep, "fetch", refuse)
    async with sync_rig(remote) as rig:
        assert "--registry-auth" in (await rig.add(compose(1))).problems[0]


async def test_manual_changes_are_reported_as_drift_but_restarts_and_autoscaling_are_not(remote):
    """Autoscaling and restarts are not."""
    scaled = {"x-dray": {"autoscale": {"min": 1, "max": 5, "cpu_percent": 60}}}
    deploy = {"resources": {"reservations": {"cpus": "0.1"}}}
    async with sync_rig(remote) as rig:
        sync = await rig.add(compose(1, "db", deploy=deploy, **scaled))
        assert sync.commit, sync.problems
        await rig.made.write(Put(keys.scaling_key(WEB), encode(ScalingVerdict(WEB, 1, 4))))
        await rig.client.restart_services("shop")
        assert not (await rig.run()).drift
        await rig.client.scale_services("shop", {"db": 2})
        sync = await rig.push({"README": "text"})
        assert sync.drift == ("db was changed by root (`dray diff shop/db 1 3`)",)
        assert not (await rig.run(force=True)).drift
        assert rig.snapshot.services[WEB].spec.mode.replicas == 4
        await rig.client.apply_project(
            project_of(a_service("web", replicas=0)), remove_absent_services=True
        )
        sync = await rig.run()
        assert (sync.state, len(sync.drift)) == (SyncState.DRIFTED, 2)


async def test_a_commit_with_71_services_is_synced(remote):
    """Its write is staged."""
    async with sync_rig(remote) as rig:
        sync = await rig.add(compose(1, *(f"s{number}" for number in range(70))))
        assert (sync.state, len(rig.images)) == (SyncState.SYNCED, 71)


async def test_sops_files_are_decrypted(remote, tmp_path, monkeypatch):
    """As a secret and as an env file, in a subdirectory."""
    monkeypatch.setenv("PATH", (await asyncio.to_thread(install_fake_sops, tmp_path))["PATH"])
    top = {"secrets": {"pw": {"file": "pw.enc"}}}
    files = compose(1, env_file="web.env", secrets=["pw"], top=top)
    files |= {"pw.enc": encrypt("plain"), "web.env": encrypt("A=b", "dotenv")}
    files, paths = {f"ops/{name}": text for name, text in files.items()}, ("ops/compose.yaml",)
    async with sync_rig(remote) as rig:
        assert "--age-key" in (await rig.add(files, files=paths)).problems[0]
        assert not (await rig.add({}, "", SyncCredentials(age_key="right"), files=paths)).problems
        assert rig.snapshot.services[WEB].spec.task.container.environment == (EnvVar("A", "b"),)
        contents = ProjectContentStore(rig.made.first.environment)
        assert await contents.read_content("shop", ContentKind.SECRET, "pw") == b"plain"


async def test_an_encrypted_env_file_without_a_key_is_reported_by_its_repository_path(remote):
    """It is read before the Compose files, so its errors take another route."""
    async with sync_rig(remote) as rig:
        sync = await rig.add(compose(1) | {".env": encrypt("A=b", "dotenv")})
        assert ": .env is encrypted with SOPS" in sync.problems[0]


async def test_set_sync_is_idempotent_and_refuses_to_replace_an_existing_sync_or_project(remote):
    """An existing project or sync is replaced only on request; a damaged one can be removed."""
    async with sync_rig(remote) as rig:
        spec, write = SyncSpec(str(remote.directory)), Write(an_id(1))
        await rig.client.set_secret("shop", "key", b"stored before the first deployment")
        first = await rig.client.set_sync("shop", spec, write=write)
        assert (await rig.client.set_sync("shop", spec, write=write)).revision == first.revision
        await rig.client.apply_project(project_of(a_service("web"), name="bank"))
        for project in ("shop", "bank"):
            with pytest.raises(AlreadyExists):
                await rig.client.set_sync(project, replace(spec, branch="other"))
        with pytest.raises(RevisionConflict):
            await rig.client.remove_sync("shop", Write(if_revision=1))
        await rig.made.write(Put(keys.sync_key("shop"), b"\xff"))
        assert "cannot be read" in (await rig.wait()).problems[0]
        await rig.client.remove_sync("shop")
        assert not (await rig.client.list_syncs()).syncs


async def test_sync_commands_add_pause_resume_run_list_and_remove(remote):
    """Add, pause, resume, run, list and remove, with the commit in the history."""
    async with sync_rig(remote, has_users=False) as rig:
        commit = (await rig.commit(compose(1)))[:8]
        status, out, _ = await run_command(rig.made, "sync", "add", str(remote.directory))
        assert (status, out.splitlines()[-1]) == (0, f"shop: synced (commit {commit})")
        assert f"commit {commit}" in (await run_command(rig.made, "history", "shop/web"))[1]
        await run_command(rig.made, "sync", "pause", "shop")
        await rig.commit(compose(2))
        with pytest.raises(FailedPrecondition):
            await rig.run()
        assert "paused" in (await run_command(rig.made, "sync", "ls"))[1]
        await run_command(rig.made, "sync", "resume", "shop")
        await rig.wait()
        await rig.commit({"compose.yaml": None})
        status, _, err = await run_command(rig.made, "sync", "run", "shop")
        assert (status, "compose.yaml was deleted" in err) == (1, True)
        _, _, err = await run_command(rig.made, "sync", "run", "--force", "shop")
        assert "--force is not retried" in err
        await run_command(rig.made, "sync", "rm", "shop")
        assert (rig.snapshot.syncs, rig.images) == ({}, {"web": "app:2"})


async def test_a_commit_does_not_undo_a_secret_that_was_set(remote):
    """The rest of the commit is deployed, and the sync has the warning."""
    options = {"top": {"secrets": {"key": {"file": "key.txt"}}}, "secrets": ["key"]}
    async with sync_rig(remote) as rig:
        await rig.add({**compose(1, **options), "key.txt": "old"})
        await rig.client.set_secret("shop", "key", b"new")
        contents = rig.snapshot.projects["shop"].contents
        sync = await rig.push(compose(2, **options))
        assert (sync.state, rig.snapshot.projects["shop"].contents) == (SyncState.SYNCED, contents)
        assert "dray secrets set shop/key" in sync.warnings[0]


async def test_a_stored_secret_gives_no_warning_but_an_empty_one_does(remote):
    """Storing it is the recommended way."""
    secrets = {"key": {"environment": "KEY"}, "blank": {"environment": "BLANK"}}
    files = compose(1, top={"secrets": secrets}, secrets=list(secrets)) | {".env": "BLANK="}
    async with sync_rig(remote) as rig:
        await rig.client.set_secret("shop", "key", b"value")
        warnings = " ".join((await rig.add(files)).warnings)
        assert ("BLANK is empty" in warnings, "KEY" in warnings) == (True, False)


@pytest.mark.parametrize("state", [RolloutState.PAUSED, RolloutState.ROLLED_BACK])
async def test_a_failed_commit_gives_its_reason_and_names_the_one_that_runs(remote, state):
    """`commit` is the one that was applied."""
    async with sync_rig(remote) as rig:
        good = (await rig.add(compose(1, deploy=ONE_REPLICA))).commit
        await rig.push(compose(2, deploy=ONE_REPLICA))
        task = a_task(1)
        await with_nodes(rig.made, 1)
        await rig.made.assign({1: [task]})
        rig.made.report(running(task))
        rig.made.lead()
        verdict = RolloutVerdict(WEB, state, 1, 2, message="revision 2 failed")
        await rig.made.write(Put(keys.rollout_key(WEB), encode(verdict)))
        failure, runs = (await rig.run()).problems
        assert failure.endswith(": revision 2 failed")
        assert runs == f"commit {good[:8]} still runs in web.1"
