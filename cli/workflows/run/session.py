"""Creates a run, and stays with it until it has started or exited."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.attach import AttachedTerminal, terminal_size
from dray.cli.workflows.logs.job_output import JobRunFollower
from dray.cli.workflows.run.wait_for_state import wait_for_end, wait_for_state
from dray.cluster.exits import STOPPED_EXIT_CODE
from dray.errors import DrayError, FailedPrecondition, NotFound, Unavailable
from dray.model import JOB_KINDS, AttemptState, Hook
from dray.utils.timeouts import cancel_and_wait
from dray.views import ExecStart, RunOptions, RunServiceResponse, Task, TaskTarget
lazy from dray.cluster.confidential import describe_hook

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.workflows.run.preparation import PreparedRun
    from dray.client import Client

END_TIMEOUT_S: Final = 10.0  # from the exit until the cluster has freed the run's name and ports
INTERRUPT_WINDOW_S: Final = 5.0  # input that ends this soon after SIGINT was ended by it
_NOT_STARTED_EXIT_CODE: Final = 125  # as the cluster records it
_KILLED_EXIT_CODE: Final = 137
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)


async def execute_run(
    client: Client,
    context: Context,
    run: PreparedRun,
    options: RunOptions,
    *,
    is_detached: bool,
    is_compose: bool = False,
) -> int:
    """Run a service and return the exit status; an interruption or a failure stops the run.

    Args:
        is_compose: A container that cannot start counts as 1, and not as 125, and a detached run
            prints its container's id.
    """
    main = asyncio.current_task()
    assert main is not None
    for number in _STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # respect `nohup`
            asyncio.get_running_loop().add_signal_handler(number, main.cancel)
    creating = asyncio.create_task(
        client.run_service(run.project, run.spec.name, options, resolves_directories=True)
    )
    try:
        session = _RunSession(client, context, run, options, await asyncio.shield(creating))
        if is_detached:
            status = await session.detach(prints_id=is_compose)
        else:
            status = await (session.attach() if options.attach else session.follow_logs())
        is_unstarted = status == _NOT_STARTED_EXIT_CODE and not session.has_started
        return ExitCode.REFUSED if is_compose and is_unstarted else status
    except (asyncio.CancelledError, FailedPrecondition, OSError) as error:
        created = await creating  # or the run would continue with nobody knowing its name
        with contextlib.suppress(DrayError):  # already finished
            await client.stop_run(run.project, created.run)
        if isinstance(error, asyncio.CancelledError):
            context.warn(f"stopping {created.run}")
        raise


class _RunSession:
    """One run that has been created."""

    def __init__(
        self,
        client: Client,
        context: Context,
        run: PreparedRun,
        options: RunOptions,
        created: RunServiceResponse,
    ) -> None:
        self._client, self._context, self._run, self._options = client, context, run, options
        self._name, self._number = created.run, created.number
        self._follower = JobRunFollower(client, context, run.project, created.run)
        self._stop_requested = asyncio.Event()
        self._interrupted_at_s: float | None = None
        self._was_stopped = False
        self.has_started = self._has_hook_failed = False

    async def detach(self, *, prints_id: bool) -> int:
        """Print the run's name; that of a service from Compose files once it has started."""
        printed = self._name
        if self._run.is_from_files and not self._run.spec.dray.schedule:
            task = await self._wait_for(AttemptState.RUNNING)
            if not (task and task.observed and task.observed.started_unix_s) and (
                status := await self._fetch_exit_code()
            ):
                return status
            await self._run_hooks()
            if prints_id and task and task.observed and task.observed.container_id:
                self._context.warn(f"started {self._name}")
                printed = task.observed.container_id
        print(printed, file=self._context.out)
        return ExitCode.REFUSED if self._has_hook_failed else ExitCode.CONVERGED

    async def follow_logs(self) -> int:
        """Print the logs of the run's containers, and return its exit code."""

        async def wait() -> None:
            if await self._wait_for(AttemptState.RUNNING):
                await wait_for_end(self._client, self._run.project, self._name)

        await self._follower.stream_until(wait())
        return await self._follower.fetch_exit_code(self._run.spec.name, self._number)

    async def attach(self) -> int:
        """Connect this process's standard streams to the container, and return its exit code."""
        task = await self._wait_for(AttemptState.STARTING)
        if not (task and task.observed and task.observed.state is AttemptState.STARTING):
            return await self._fetch_exit_code() or ExitCode.REFUSED
        hooks, stopping = map(asyncio.create_task, (self._run_hooks(), self._stop_if_asked()))
        try:
            status = await self._relay_streams(TaskTarget(task.task_id, self._run.project))
            await asyncio.wait({hooks}, timeout=END_TIMEOUT_S)  # a result may be in transit
        except DrayError as error:
            if self.has_started:  # its node decides whether it continues
                raise Unavailable(
                    f"lost the connection to {self._name}, so its input or output may be "
                    f"incomplete: {error.message}",
                    hint="`dray jobs` shows whether it still runs",
                ) from error
            self._context.warn(f"{self._name} did not start: {error}")
            status = _NOT_STARTED_EXIT_CODE
        finally:
            await cancel_and_wait(hooks, stopping)
        with contextlib.suppress(DrayError):  # the exit code matters more
            try:
                async with asyncio.timeout(END_TIMEOUT_S):
                    await wait_for_end(self._client, self._run.project, self._name)
                    if self._run.spec.dray.timeout_s:  # a program may exit with 0 when stopped
                        status = await self._fetch_exit_code() or status
            except TimeoutError:  # after a drain, another task waits for a client
                await self._client.stop_run(self._run.project, self._name)
        if self._was_stopped and status == STOPPED_EXIT_CODE:
            self._context.warn(f"{self._name} was stopped, which counts as exit code {status}")
        return status or int(self._has_hook_failed)

    async def _relay_streams(self, target: TaskTarget) -> int:
        tty, stdin = self._options.tty, self._options.stdin
        size = terminal_size() if tty and sys.stdout.isatty() else None
        async with self._client.exec(ExecStart(target, size=size, attach=True)) as session:
            outputs = session.output()
            await anext(outputs)  # input that crosses a refusal would hide it
            self.has_started = True
            async with AttachedTerminal(
                session,
                is_raw=tty and stdin,
                has_input=stdin,
                intercept=self._intercept_signal,
                intercept_end=self._intercept_end_of_input,
            ) as terminal:
                return await terminal.copy_output(outputs)

    def _intercept_signal(self, number: signal.Signals) -> bool:
        """Stop the run on SIGTERM, SIGHUP or a second SIGINT, which its program may ignore."""
        if number is signal.SIGINT and self._interrupted_at_s is None:
            self._interrupted_at_s = self._client.clock.monotonic_s()
        elif number in (signal.SIGINT, *_STOP_SIGNALS):
            self._request_stop()
            return True
        return False

    def _intercept_end_of_input(self) -> bool:
        """Stop the run instead if a signal has cut its input: half a dump must not look whole."""
        at_s, now_s = self._interrupted_at_s, self._client.clock.monotonic_s()
        if at_s is not None and now_s - at_s < INTERRUPT_WINDOW_S:
            self._request_stop()
        if self._was_stopped:
            self._context.warn(f"stopping {self._name}, whose input was cut off")
        return self._was_stopped

    def _request_stop(self) -> None:
        self._was_stopped = True
        self._stop_requested.set()

    async def _stop_if_asked(self) -> None:
        while await self._stop_requested.wait():
            self._stop_requested.clear()
            try:
                await self._client.stop_run(self._run.project, self._name)
            except DrayError as error:
                self._context.warn(f"cannot stop {self._name}: {error}")

    async def _run_hooks(self) -> None:
        """Run a service's post_start hooks; as in Compose, a failure does not stop the run."""
        spec = self._run.spec
        if not self._run.is_from_files or spec.mode.kind in JOB_KINDS:  # a node runs those of a job
            return
        for hook in spec.task.container.post_start:
            name = f"post_start `{describe_hook(hook)}`"
            try:
                status = await self._run_hook(hook)
                failure = f"exit code {status}"
            except NotFound, FailedPrecondition:  # the container has exited
                status = _KILLED_EXIT_CODE
            except DrayError as error:
                status, failure = None, error.message
            if status == _KILLED_EXIT_CODE:
                self._context.warn(f"warning: the run ended before {name} had finished")
                return
            if status != 0:
                self._has_hook_failed = True
                self._context.warn(f"{name} failed: {failure}")
                return

    async def _run_hook(self, hook: Hook) -> int | None:
        await self._wait_for(AttemptState.RUNNING)
        start = ExecStart(
            TaskTarget(project=self._run.project, service=self._name),
            hook.command,
            hook.user,
            hook.working_dir,
            tuple(f"{variable.name}={variable.value or ''}" for variable in hook.environment),
            privileged=hook.privileged,
        )
        status = None
        async with self._client.exec(start) as session:
            async for output in session.output():
                status = output.exit_code
        return status

    async def _wait_for(self, state: AttemptState) -> Task | None:
        return await wait_for_state(self._client, self._context, self._run, self._name, state)

    async def _fetch_exit_code(self) -> int:
        await wait_for_end(self._client, self._run.project, self._name)
        return await self._follower.fetch_exit_code(self._run.spec.name, self._number)
