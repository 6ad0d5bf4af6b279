"""The leader tells a git server what became of each commit; the servers' APIs are mocks."""

import asyncio
import base64
import threading

import pytest

from dray.clock import SystemClock
from dray.scheduler.features.sync import statuses
from dray.scheduler.features.sync.worker import SyncContext
from dray.utils.backoff import Backoff
from dray.utils.polling import poll
from dray.views import Role, SyncCredentials, SyncState, User
from tests.contract.client.rig import DEADLINE_S
from tests.contract.sync.rig import FENCE, compose, run_in_background, sync_rig
from tests.support.servers.git import PASSWORD, GitRemote, serve_https

pytestmark = pytest.mark.usefixtures("loader_in_thread")
BASIC = "Basic " + base64.b64encode(f"git:{PASSWORD}".encode()).decode()
# The path for the repository team/shop, the authorization, and the states that the API knows.
APIS = {
    "gitea": ("/api/v1/repos/team/shop", BASIC, "pending success failure error"),
    "github": ("/api/v3/repos/team/shop", f"Bearer {PASSWORD}", "pending success failure error"),
    "gitlab": (
        "/api/v4/projects/team%2Fshop",
        f"Bearer {PASSWORD}",
        "running success failed canceled",
    ),
}
NEVER_CONVERGES = {"deploy": {"replicas": 1}}


class Forge:
    """One kind of API, which responds with `status` if that is set."""

    def __init__(self, kind):
        path, self.authorization, states = APIS[kind]
        self.path, self.states = f"{path}/statuses/", states.split()
        self.status, self.paths, self.accepted = 0, [], []
        self.may_respond = threading.Event()
        self.may_respond.set()

    def respond(self, path, authorization, body):
        """Return the status of a response."""
        self.paths.append(path)
        self.may_respond.wait(DEADLINE_S)
        if self.status or not path.startswith(self.path):
            return self.status or 404
        if authorization != self.authorization or body["state"] not in self.states:
            return 401
        self.accepted.append(body | {"commit": path.removeprefix(self.path)})
        return 201

    async def wait(self, commit, state):
        """Return the status of a commit, once it has this state."""

        def find():
            return next(
                (s for s in self.accepted if (s["commit"], s["state"]) == (commit, state)), 0
            )

        return await wait_until(find)


async def wait_until(condition):
    """Return the first true result."""
    async for _ in poll(SystemClock(), 0.02, DEADLINE_S):
        if result := condition():
            return result
    raise TimeoutError


@pytest.fixture
def remote(tmp_path):
    """Return an empty repository that has an owner."""
    (tmp_path / "team").mkdir()
    return GitRemote(tmp_path / "team/shop")


@pytest.fixture
def forge(request, tmp_path):
    """Give the repository's server: a Gitea, unless the test names another kind."""
    forge = Forge(getattr(request, "param", "gitea"))
    with serve_https(tmp_path, forge.respond) as (url, certificate):
        forge.login = (
            f"{url}/team/shop",
            SyncCredentials(password=PASSWORD, ca_certificates=certificate),
        )
        yield forge


def report(rig, allowed_hosts=()):
    """Run a leader's reporter, which knows only what is stored, during a block."""
    context = SyncContext(rig.made.first.syncs, FENCE, rig.remote.directory, allowed_hosts)
    return run_in_background(statuses.StatusReporter(rig.made.first.app, context).run())


@pytest.mark.slow
@pytest.mark.parametrize("forge", APIS, indirect=True)
async def test_each_api_gets_every_outcome_and_no_text_of_the_files(remote, forge):
    """A new leader ends the pending status of a commit that was superseded meanwhile."""
    async with sync_rig(remote) as rig:
        pending, success, failure, cancelled = forge.states
        async with report(rig):
            first = await rig.add(compose(1, **NEVER_CONVERGES), *forge.login)
            await forge.wait(first.commit, pending)
        second = await rig.push(compose(2, **{"x-ports": ["shop.test:80/https"]}))
        async with report(rig):
            status = await forge.wait(second.commit, success)
            assert (status["context"], status["target_url"]) == ("dray/shop", "https://shop.test")
            assert await forge.wait(first.commit, cancelled)
            third = await rig.push(compose(3, restart="a-secret-value"))
            assert "a-secret-value" in third.problems[0]
            assert await forge.wait(third.head_commit, failure)
        assert "a-secret-value" not in repr(forge.accepted)
        assert [s["state"] for s in forge.accepted].count(success) == 1


async def test_a_commit_that_was_stopped_by_hand_is_no_success(remote, forge):
    """Its service has converged then, but it has never run."""
    async with sync_rig(remote) as rig, report(rig):
        sync = await rig.add(compose(1, **NEVER_CONVERGES), *forge.login)
        await forge.wait(sync.commit, "pending")
        await rig.client.scale_services("shop", {"web": 0})
        status = await forge.wait(sync.commit, "error")
        assert status["description"] == "the project was changed by hand"
        assert "success" not in [status["state"] for status in forge.accepted]


@pytest.mark.parametrize("status", [403, 307])
async def test_a_refused_token_is_tried_once_until_the_sync_changes(remote, forge, status):
    """It is no problem of the sync, and a redirect is not followed."""
    async with sync_rig(remote) as rig, report(rig):
        forge.status = status
        await rig.add(compose(1), *forge.login)
        await wait_until(lambda: len(forge.paths) == len(APIS))
        sync = await rig.push(compose(2))
        assert (sync.state, sync.problems, len(forge.paths)) == (SyncState.SYNCED, (), len(APIS))
        forge.status = 0
        await rig.client.update_sync("shop", {"password": PASSWORD})
        await forge.wait(sync.commit, "success")
        assert "/api/elsewhere" not in forge.paths


async def test_a_hanging_server_delays_no_deployment_and_gets_its_status_later(
    remote, forge, monkeypatch
):
    """The removal of the sync ends a pending status too."""
    monkeypatch.setattr(statuses, "_FAILURE_BACKOFF", Backoff(0.05, 0.05))
    async with sync_rig(remote) as rig, report(rig):
        forge.status = 503
        forge.may_respond.clear()
        await rig.add(compose(1), *forge.login)
        await wait_until(lambda: forge.paths)
        sync = await rig.push(compose(2, **NEVER_CONVERGES))
        assert rig.images == {"web": "app:2"}
        forge.may_respond.set()
        await wait_until(lambda: len(forge.paths) > len(APIS))
        forge.status = 0
        await forge.wait(sync.commit, "pending")
        await rig.client.remove_sync("shop")
        await forge.wait(sync.commit, "error")


async def test_a_deployers_token_goes_to_no_private_address_that_is_not_listed(
    remote, forge, monkeypatch
):
    """The fetch has passed under another list."""
    checked, resolve = asyncio.Queue(), statuses.resolve_host
    loop = asyncio.get_running_loop()

    def record(*arguments):
        try:
            return resolve(*arguments)
        finally:
            loop.call_soon_threadsafe(checked.put_nowait, None)

    monkeypatch.setattr(statuses, "resolve_host", record)
    async with sync_rig(remote) as rig:
        await rig.client.set_user(User("team", Role.DEPLOYER, ("shop",)))
        sync = await rig.add(compose(1), *forge.login, user="team")
        async with report(rig):
            await asyncio.wait_for(checked.get(), DEADLINE_S)
            await rig.run()
        assert not forge.paths
        async with report(rig, ("localhost",)):
            await forge.wait(sync.commit, "success")
