"""Two schedulers, of which the first runs the syncs; clients call the second."""

import asyncio
import contextlib
import json
import threading

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.model import StoreRevision
from dray.scheduler.features.sync.feature import run_syncs
from dray.scheduler.features.sync.git import GitLimits, open_repository
from dray.scheduler.features.sync.worker import SyncContext
from dray.scheduler.store.core.keys import LEADER_KEY
from dray.scheduler.store.interface import Compare, CompareField
from dray.views import SyncCredentials, SyncSpec, SyncState
from tests.contract.client.certificate_issuing import user
from tests.contract.client.rig import DEADLINE_S, cluster

FENCE = Compare(LEADER_KEY, CompareField.MOD_REVISION, StoreRevision(0))


def compose(version, *others, top=None, **web):
    """Return the files of a project; without replicas, its services converge at once."""
    base = {"image": f"app:{version}", "deploy": {"replicas": 0}}
    services = {"web": base | web, **dict.fromkeys(others, base)}
    return {"compose.yaml": json.dumps({"services": services, **(top or {})})}


@contextlib.asynccontextmanager
async def run_in_background(coroutine):
    """Run a loop during the block."""
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


class SyncRig:
    """A cluster, its admin's client, and a repository for the project `shop`."""

    def __init__(self, made, authority, remote) -> None:
        self.made, self.authority, self.remote = made, authority, remote
        self.client = self._log_in("root")
        self.term = contextlib.AsyncExitStack()

    @property
    def snapshot(self):
        """The leader's view of the store."""
        return self.made.first.mirror.snapshot

    @property
    def images(self):
        """The images of shop, by service."""
        records = (record for record in self.snapshot.services.values() if record.project == "shop")
        return {record.spec.name: record.spec.task.container.image.reference for record in records}

    @contextlib.asynccontextmanager
    async def add_user(self, record):
        """Yield a new user's client. A certificate from before its user would be refused."""
        await self.client.set_user(record)
        async with self._log_in(record.name) as client:
            yield client

    def _log_in(self, name):
        tls = self.authority and user(self.authority, name)
        return self.made.client(self.made.schedulers[1], tls=tls)

    async def begin_term(self, fence=FENCE):
        """End the loop, and start one that knows only what is stored."""
        await self.term.aclose()
        directory = self.remote.directory.with_name("fetched")
        context = SyncContext(self.made.first.syncs, fence, directory, ("localhost",), run_gap_s=0)
        self.context = context
        await self.term.enter_async_context(run_in_background(run_syncs(context)))

    async def commit(self, files, *flags):
        """Commit, without notifying the cluster."""
        return await asyncio.to_thread(self.remote.commit, files, *flags)

    async def add(self, content, url="", credentials=None, *, user="", **options):
        """Commit, add a sync that runs only on request, and return its first result."""
        await self.commit(content)
        spec = SyncSpec(url or str(self.remote.directory), **{"interval_s": 3_600.0, **options})
        await self.client.set_sync("shop", spec, credentials, user=user, replace=True)
        return await self.wait()

    async def push(self, files, *flags):
        """Commit, and return the result of a run."""
        await self.commit(files, *flags)
        return await self.run()

    async def run(self, *, force=False):
        """Return the result of a run."""
        reply = await self.client.run_sync("shop", force=force)
        await self.made.first.mirror.wait_revision(reply.revision)
        return await self.wait()

    async def wait(self, condition=lambda sync: sync.state is not SyncState.PENDING):
        """Return the sync once a condition holds."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                reply = await self.client.list_syncs("shop")
                if condition(reply.syncs[0]):
                    return reply.syncs[0]
                await self.made.first.mirror.wait_changed(reply.header.store_revision)


@contextlib.asynccontextmanager
async def sync_rig(remote, *, has_users=True):
    """Give a running `SyncRig`."""
    authority = CertificateAuthority.new(SystemClock().unix_s()) if has_users else None
    async with cluster(2, authority=authority) as made:
        rig = SyncRig(made, authority, remote)
        async with rig.client, rig.term:
            await rig.begin_term()
            yield rig


def fetch(tmp_path, url, credentials=None, allowed_hosts=None, **limits):
    """Return the files of `main`, and check that nothing stays on the disk."""
    parent = tmp_path / "fetched"
    try:
        with open_repository(
            SyncSpec(str(url)),
            credentials or SyncCredentials(),
            allowed_hosts=allowed_hosts,
            parent=parent,
            limits=GitLimits(**limits),
            cancelled=threading.Event(),
        ) as repository:
            return repository.fetch_files(repository.read_head())
    finally:
        assert not list(parent.glob("*"))
