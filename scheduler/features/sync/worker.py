"""Runs one sync on the leader: polls its branch, and loads, builds and applies new commits."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

from dray.deploy.git_commit import build_commit
from dray.errors import DrayError
from dray.scheduler.features.projects.compose.bundle import LoadedBundle
from dray.scheduler.features.projects.compose.bundles import list_file_warnings
from dray.scheduler.features.sync.builds import BuildFailed, CommitImages
from dray.scheduler.features.sync.core.builds import (
    cancel_build,
    describe_failed_build,
    has_manual_changes,
    list_awaited_images,
)
from dray.scheduler.features.sync.core.drift import record_rollback
from dray.scheduler.features.sync.core.release import (
    MigrationRunning,
    Release,
    accept_unchanged,
    check_project_size,
    compute_digest,
    finish_run,
    is_forced,
    list_input_files,
    needs_fetch,
    refuse_deleted_files,
)
from dray.scheduler.features.sync.core.rights import authorize_sync, is_admin
from dray.scheduler.features.sync.core.status import limit_lines, limit_text
from dray.scheduler.features.sync.core.tree import CommitFiles, find_project_directory
from dray.scheduler.features.sync.git import GitLimits, Repository, open_repository
from dray.scheduler.features.sync.handlers import SyncHandlers
from dray.scheduler.features.sync.storage import read_credentials, update_sync
from dray.scheduler.store.core.records import SyncDeployment, SyncRecord
from dray.scheduler.store.interface import Compare
from dray.utils.backoff import Backoff
from dray.utils.timeouts import cancel_and_wait
from dray.views import SyncCredentials

_RETRY_INTERVAL_S: Final = 5.0  # doubles with each failure
_POLL_BACKOFF_S_MAX: Final = 60.0
_COMMIT_BACKOFF_S_MAX: Final = 300.0
_CONCURRENT_PREVIEWS_MAX: Final = 2
_STOP_TIMEOUT_S: Final = 0.5  # git is killed sooner; a DNS lookup is left to time out


@dataclass(frozen=True, slots=True)
class SyncContext:
    """What all syncs of one leader term share.

    Attributes:
        api: Loads and applies commits.
        directory: Holds the temporary repositories, and nothing else.
        allowed_hosts: The private servers that non-admins may fetch from.
        run_gap_s: The least time between two runs of a sync.
    """

    api: SyncHandlers
    fence: Compare
    directory: Path
    allowed_hosts: Sequence[str] = ()
    limits: GitLimits = field(default_factory=GitLimits)
    run_gap_s: float = 0.5
    _turns: WeakValueDictionary[str, asyncio.Semaphore] = field(default_factory=WeakValueDictionary)

    def take_turn(self, sync: SyncRecord) -> contextlib.AbstractAsyncContextManager[None]:
        """Limit a sync's concurrent previews: production's loads and builds queue behind them."""
        if sync.preview is None:
            return contextlib.nullcontext()
        semaphore = asyncio.Semaphore(_CONCURRENT_PREVIEWS_MAX)
        return self._turns.setdefault(sync.preview.parent, semaphore)


@dataclass(frozen=True, slots=True)
class _RefusedCommit:
    """A commit that was not applied. It is retried: the cause may be a quota, registry or job."""

    commit: str
    problem: str
    backoff_s: float
    retry_at_s: float


class _SupersededError(Exception):
    """The branch has another commit than the one that is being prepared."""


class SyncWorker:
    """Runs one sync. Only its back-off is in memory, so any leader can take over."""

    def __init__(self, context: SyncContext, project: str, executor: Executor) -> None:
        """Run git in `executor`, which must have a thread to spare for each sync."""
        self.wake = asyncio.Event()
        self._context = context
        self._environment = context.api.environment
        self._project = project
        self._executor = executor
        self._refused: _RefusedCommit | None = None

    async def run(self) -> None:
        """Run at each interval and request, until cancelled or the sync is removed."""
        environment, backoff_s = self._environment, 0.0
        while (sync := environment.mirror.snapshot.syncs.get(self._project)) is not None:
            self.wake.clear()
            try:
                await self._poll(sync)
                backoff_s = 0.0
            except Exception as error:  # noqa: BLE001 - even a bug must not stop the other syncs
                backoff_s = Backoff(_RETRY_INTERVAL_S, _POLL_BACKOFF_S_MAX).step_after_s(backoff_s)
                with contextlib.suppress(DrayError):  # the next run stores it
                    await self._finish(sync, sync.head_commit, self._describe_error(error))
            delay_s = backoff_s or sync.spec.interval_s
            if self._refused is not None and not backoff_s:
                delay_s = min(delay_s, self._refused.retry_at_s - environment.clock.monotonic_s())
            await environment.clock.sleep(self._context.run_gap_s)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.wake.wait(), delay_s - self._context.run_gap_s)

    async def _poll(self, sync: SyncRecord) -> None:
        clock = self._environment.clock
        sync = await self._store_rollback(sync)
        if cancel_build(sync) != sync:  # by a newer commit, or under another leader
            await self._update(sync, cancel_build)
        head = await self._call_git(sync, Repository.read_head)
        refused, self._refused = self._refused, None
        if not (needs_fetch(sync, head) or await self._has_lost_images(sync, head)):
            await self._finish(sync, head)
            return
        if failure := describe_failed_build(sync.build, head):
            await self._finish(sync, head, failure)
            return
        if head != sync.head_commit:  # pulling its images can take minutes
            await self._update(sync, lambda current: replace(current, head_commit=head, problem=""))
        if refused and (refused.commit != head or sync.requested_run > sync.finished_run):
            refused = None
        if refused is None or clock.monotonic_s() >= refused.retry_at_s:
            try:
                async with self._context.take_turn(sync):
                    await self._deploy(sync, head)
                return
            except _SupersededError:
                self.wake.set()
                return
            except BuildFailed as error:
                await self._finish(sync, head, f"commit {head[:8]}: {error}")
                return
            except MigrationRunning:
                refused = _RefusedCommit(head, "", 0.0, clock.monotonic_s() + _RETRY_INTERVAL_S)
            except DrayError as error:
                backoff = Backoff(_RETRY_INTERVAL_S, _COMMIT_BACKOFF_S_MAX)
                backoff_s = backoff.step_after_s(refused.backoff_s if refused else 0.0)
                problem = limit_text(f"commit {head[:8]}: {error}")
                refused = _RefusedCommit(head, problem, backoff_s, clock.monotonic_s() + backoff_s)
        self._refused = refused
        await self._finish(sync, head, refused.problem)

    async def _store_rollback(self, sync: SyncRecord) -> SyncRecord:
        noted = await asyncio.to_thread(record_rollback, self._environment.mirror.snapshot, sync)
        if noted != sync:
            await self._update(
                sync, partial(replace, rolled_back_commits=noted.rolled_back_commits)
            )
        return noted

    async def _deploy(self, sync: SyncRecord, head: str) -> None:
        api, old = self._context.api, sync.deployment
        await api.check_migrations(sync, head)
        credentials = read_credentials(self._environment.sealer, sync)
        tree, loaded = await self._load_and_build(sync, credentials, head)
        assert loaded.submission.source is not None
        source = replace(
            loaded.submission.source,
            directory=find_project_directory(sync.spec),
            git_url=sync.spec.url,
        )
        new = SyncDeployment(
            tree.commit,
            await asyncio.to_thread(
                compute_digest,
                sync,
                credentials,
                loaded.project,
                source,
                loaded.submission.images.builds,
            ),
            warnings=limit_lines(list_file_warnings(loaded)),
            request_id=sync.request_id,
            files=list_input_files(source, tree),
        )
        release = Release(sync, new, is_fast_forward=False, fence=self._context.fence)
        if old is not None and not is_forced(sync):
            if old.digest == new.digest:
                await self._update(sync, lambda current: accept_unchanged(current, release))
                return
            names = {service.name for service in loaded.project.services}
            if sync.spec.remove_orphans and any(
                service.name not in names for service in old.services
            ):
                check = partial(Repository.is_fast_forward, old=old.commit, new=new.commit)
                release = replace(release, is_fast_forward=await self._call_git(sync, check))
        # Not in the digest, so that a commit which changes none of the files deploys nothing.
        source = replace(source, commit=build_commit(tree.commit, tree.subject, has_changes=False))
        submission = replace(loaded.submission, source=source)
        await api.apply_commit(release, credentials, replace(loaded, submission=submission))
        self._environment.log.info(
            "sync applied", project=sync.project, user=sync.user, commit=new.commit
        )

    async def _load_and_build(
        self, sync: SyncRecord, credentials: SyncCredentials, head: str
    ) -> tuple[CommitFiles, LoadedBundle]:
        """Fetch a commit once, for its Compose files and its builds."""
        directory = self._context.directory / f"commit-{self._environment.random_bytes(8).hex()}"
        try:
            tree = await self._call_git(sync, lambda git: git.fetch_files(head, directory))
            if tree.commit != head:  # the branch has moved since the poll
                raise _SupersededError
            refuse_deleted_files(sync, tree)
            loaded = await self._context.api.load_commit(sync, credentials, tree)
            check_project_size(loaded.project)
            if loaded.builds:
                supply = self._open_images(sync, head).supply(loaded, directory)
                loaded = await self._run_until_superseded(sync, head, supply)
            return tree, loaded
        finally:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    def _open_images(self, sync: SyncRecord, commit: str) -> CommitImages:
        context = self._context
        return CommitImages(context.api, sync, commit, context.fence, context.limits)

    async def _has_lost_images(self, sync: SyncRecord, head: str) -> bool:
        """Return whether a service of the deployed commit waits for an image that no node has.

        A new image is a release of all files, so after a change by hand only a user asks for it.
        """
        if not sync.images or head in sync.rolled_back_commits:
            return False
        state = self._context.api.app.states.current()
        awaited = list_awaited_images(state, sync)
        if not (awaited and await self._open_images(sync, head).list_lost(awaited)):
            return False
        return not await asyncio.to_thread(has_manual_changes, state.snapshot, sync)

    async def _run_until_superseded[T](
        self, sync: SyncRecord, commit: str, work: Coroutine[Any, Any, T]
    ) -> T:
        """Return the result of some work, which is cancelled if the branch moves first."""
        working = asyncio.create_task(work, name="build")
        watching = asyncio.create_task(self._wait_for_other_head(sync, commit), name="branch")
        try:
            await asyncio.wait({working, watching}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            watching.result()
            raise _SupersededError
        finally:
            await cancel_and_wait(watching)
            await cancel_and_wait(working)

    async def _wait_for_other_head(self, sync: SyncRecord, commit: str) -> None:
        head, was_woken = commit, False
        try:
            while head == commit:
                with contextlib.suppress(TimeoutError):
                    was_woken |= await asyncio.wait_for(self.wake.wait(), sync.spec.interval_s)
                self.wake.clear()
                with contextlib.suppress(DrayError):  # the build needs no git server
                    head = await self._call_git(sync, Repository.read_head)
                if head == commit:
                    await self._environment.clock.sleep(self._context.run_gap_s)
        finally:
            if was_woken:  # the request is for the next run
                self.wake.set()

    async def _call_git[T](self, sync: SyncRecord, action: Callable[[Repository], T]) -> T:
        return await call_git(self._context, self._executor, sync, action)

    async def _finish(self, sync: SyncRecord, head: str, problem: str = "") -> None:
        if problem and problem != sync.problem:
            self._environment.log.warning(
                "sync failed", project=sync.project, user=sync.user, error=problem
            )
        if finish_run(sync, sync, head, problem) != sync:  # an idle poll does not reach the store
            await self._update(sync, lambda current: finish_run(current, sync, head, problem))

    async def _update(self, sync: SyncRecord, change: Callable[[SyncRecord], SyncRecord]) -> None:
        await update_sync(self._environment, sync, change, self._context.fence)

    def _describe_error(self, error: Exception) -> str:
        if isinstance(error, DrayError):
            return limit_text(str(error))
        self._environment.log.error("sync crashed", project=self._project, exc_info=error)
        return "an internal error occurred; see the leader's log"


async def call_git[T](
    context: SyncContext, executor: Executor, sync: SyncRecord, action: Callable[[Repository], T]
) -> T:
    """Run git for a sync, with its user's rights; a cancellation kills it."""
    environment, cancelled = context.api.environment, threading.Event()
    user = authorize_sync(environment.mirror.snapshot, sync)
    credentials = read_credentials(environment.sealer, sync)

    def call() -> T:
        with open_repository(
            sync.spec,
            credentials,
            allowed_hosts=None if is_admin(user) else context.allowed_hosts,
            parent=context.directory,
            limits=context.limits,
            cancelled=cancelled,
        ) as repository:
            return action(repository)

    future = asyncio.get_running_loop().run_in_executor(executor, call)
    try:
        await asyncio.wait({future})
    except asyncio.CancelledError:
        cancelled.set()
        with contextlib.suppress(DrayError, TimeoutError):  # the cancellation is raised instead
            await asyncio.wait_for(future, _STOP_TIMEOUT_S)
        raise
    return future.result()
