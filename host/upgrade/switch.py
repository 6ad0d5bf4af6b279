"""Tries a release on this host's daemons, and activates it only if they become ready."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from dray.clock import Clock
from dray.errors import DrayError, FailedPrecondition
from dray.host.upgrade.core import TrialJudge, TrialSample
from dray.host.upgrade.trials import Trials

__all__ = ["StepFailed", "SwitchHost", "TrialPlan", "switch_daemons"]

POLL_INTERVAL_S: Final = 0.1


class StepFailed(FailedPrecondition):
    """A step of an upgrade has failed, and `log_tail` shows more."""

    def __init__(self, message: str, log_tail: str) -> None:
        """Keep the last lines that the failed program wrote."""
        super().__init__(message)
        self.log_tail = log_tail


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """One daemon to restart, with the arguments of its `TrialJudge`."""

    name: str
    timeout_s: float
    is_urgent: bool = False


class SwitchHost(Protocol):
    """What a switch observes and changes, beside trial starts."""

    async def sample(self, name: str, pids: dict[str, int]) -> TrialSample:
        """Observe the daemon that was started last; `pids` has all that are on trial."""

    async def is_alive(self, pid: int) -> bool:
        """Return whether a process runs."""

    async def kill(self, pid: int) -> None:
        """Kill a process, if it still runs."""

    async def restart(self, name: str) -> None:
        """Restart a daemon from the host's current release."""

    async def activate(self) -> None:
        """Make the new release the current one, atomically."""


async def switch_daemons(
    plans: Sequence[TrialPlan], python: Path, trials: Trials, host: SwitchHost, clock: Clock
) -> None:
    """Restart the daemons in turn with a release's Python, then activate that release.

    Raises:
        DrayError: It has failed; the daemons were restarted from the current release.
    """
    pids: dict[str, int] = {}
    try:
        for plan in plans:
            pids[plan.name] = 0
            pids[plan.name] = await trials.start(plan.name, python)
            name, problem = await _watch(plan, pids, host, clock)
            if problem:
                await host.kill(pids[name])  # one that hangs ignores SIGTERM
                log_tail = await trials.read_log(name, pids[name])
                raise StepFailed(f"the new {name} daemon {problem}, so it went back", log_tail)
        await host.activate()
        pids.clear()
    finally:
        for name in reversed(pids):
            with contextlib.suppress(DrayError):  # the service manager retries by itself
                await host.restart(name)


async def _watch(
    plan: TrialPlan, pids: dict[str, int], host: SwitchHost, clock: Clock
) -> tuple[str, str]:
    """Wait for the verdict; return a daemon's name and what is wrong with it, if anything."""
    judge = TrialJudge(plan.timeout_s, is_urgent=plan.is_urgent)
    while True:
        for name, pid in pids.items():
            if name != plan.name and not await host.is_alive(pid):
                return name, "exited after it was ready"
        if (verdict := judge.judge(await host.sample(plan.name, pids))) is not None:
            return plan.name, verdict
        await clock.sleep(POLL_INTERVAL_S)
