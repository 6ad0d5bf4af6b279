"""Keeps the list of problems current during a leader term, and has alerts sent for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from dray.clock import sleep_in_step
from dray.cluster.problem_kinds import ProblemKind
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.scheduler.application.feature import Application, Feature
from dray.scheduler.features.alerts.core.tracking import ProblemTracker, RelapseWatch
from dray.scheduler.features.alerts.dispatcher import AlertDispatcher
from dray.scheduler.features.cluster.core.problems import FAULT_GRACE_S
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.round.reconnection import compute_hold_s
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.etcd_servers import etcd_statuses
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.state.environment import SchedulerEnvironment, StateProvider
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import PROBLEMS_KEY
from dray.scheduler.store.interface import Committed, Compare, Put, Txn
from dray.views import Diagnosis, EtcdStatus, Problem

POLL_INTERVAL_S: Final = 3.0
PAUSE_TO_POLL_TIME_RATIO: Final = 10  # in a large cluster
# Each open dashboard asks for a diagnosis every second, so a slower poll is not repeated for it.
REPEATED_POLL_MAX_S: Final = 0.05
ETCD_POLL_INTERVAL_S: Final = 10.0
STORE_TIMEOUT_S: Final = 5.0


def list_symptoms(
    features: Sequence[Feature], state: ClusterState, etcd: Sequence[EtcdStatus]
) -> list[Symptom]:
    """Return all symptoms, by feature. A check that crashes is one, and stops no other."""
    checks = (check for feature in features for check in feature.checks(state, etcd).items())
    symptoms: list[Symptom] = []
    for name, run_check in checks:
        found = call_catching_errors(partial(_collect, run_check))
        if isinstance(found, Exception):
            problem = Problem(ProblemKind.CLUSTER, name, message=f"it cannot be checked: {found!r}")
            found = [Symptom("check", FAULT_GRACE_S, problem)]
        symptoms += found
    return symptoms


def _collect(check: Callable[[], Iterable[Symptom]]) -> list[Symptom]:
    return list(check())


async def fetch_etcd_statuses(
    environment: SchedulerEnvironment, states: StateProvider
) -> Sequence[EtcdStatus]:
    """Ask etcd's servers for their health."""
    status, is_own = await environment.store_status(), environment.has_managed_etcd
    return etcd_statuses(status, states.current(), "", "", is_own=is_own)


class ProblemLoop:
    """The problems of one term.

    Attributes:
        log: The problems; it is ahead of the store while that refuses writes.
        alerts: Sends the alerts.
        etcd: The health of etcd's servers at their last poll.
    """

    def __init__(self, app: Application, fence: Compare) -> None:
        """Continue from the stored log; `fence` holds while this scheduler leads."""
        self._features = app.features
        self._environment = environment = app.environment
        self._states = app.states
        self._fence = fence
        self._tracker = ProblemTracker()
        self._relapses = RelapseWatch()
        self.etcd: Sequence[EtcdStatus] = ()
        self._symptoms: list[Symptom] = []
        self._is_poll_slow = False
        assignments = environment.mirror.snapshot.assignments.values()
        self._first_poll_delay_s = compute_hold_s(sum(len(item.tasks) for item in assignments))
        self.log = self._stored = environment.mirror.snapshot.problem_log or ProblemLog()
        self.alerts = AlertDispatcher(environment, app.states)

    def list_problems(self) -> list[Problem]:
        """Return the problems of the log, as of the last poll."""
        return [self._tracker.describe(item) for item in self.log.problems]

    async def diagnose(
        self,
        state: ClusterState,
        etcd: Sequence[EtcdStatus],
        is_wanted: Callable[[Problem], bool],
        *,
        is_fresh: bool = False,
    ) -> Diagnosis:
        """Return the diagnosis of this moment; that of a slow last poll, unless `is_fresh`."""
        tracked = self.log.problems
        starts = self._tracker.find_starts(self._environment.clock.monotonic_s(), state.now_unix_s)
        is_fresh |= not self._is_poll_slow
        kept = [*self.alerts.list_symptoms(state.snapshot), *self._symptoms * (not is_fresh)]

        def compute(state: ClusterState) -> Diagnosis:
            fresh = list_symptoms(self._features, state, etcd) if is_fresh else []
            return diagnose(state, kept + fresh, tracked, since_by_key=starts, is_wanted=is_wanted)

        return await self._states.run_in_thread_if_large(state, compute)

    async def run(self) -> None:
        """Poll until cancelled."""
        clock, pause_s = self._environment.clock, POLL_INTERVAL_S
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll_etcd(), name="etcd health")
            # While nodes reconnect, a poll is slow and finds only unknown tasks. A large cluster
            # would show that result until its next poll.
            if self._first_poll_delay_s:
                await clock.sleep(self._first_poll_delay_s)
            while True:
                await sleep_in_step(clock, pause_s)
                began_s = clock.monotonic_s()
                with log_failure(self._environment.log, "alerts not evaluated", DrayError):
                    await self._states.update_index()
                    await self._poll(self._states.current(), group)
                busy_s = min(clock.monotonic_s() - began_s, POLL_INTERVAL_S)
                pause_s = max(POLL_INTERVAL_S, PAUSE_TO_POLL_TIME_RATIO * busy_s)
                self._is_poll_slow = busy_s > REPEATED_POLL_MAX_S
                await self._store_log()

    async def _poll(self, state: ClusterState, group: asyncio.TaskGroup) -> None:
        if state.leader_state is None:
            return
        symptoms = await self._states.run_in_thread_if_large(state, self._list_symptoms)
        symptoms[:0] = self.alerts.list_symptoms(state.snapshot)
        self._symptoms = self.alerts.symptoms = symptoms
        now_s = self._environment.clock.monotonic_s()
        alarming = [one for one in symptoms if not state.snapshot.is_preview(one.problem.project)]
        log = self._tracker.advance(self.log, alarming, now_s, state.now_unix_s)
        self.log = self.alerts.dispatch(self.log, log, state, self._tracker.next_opening_s, group)

    def _list_symptoms(self, state: ClusterState) -> list[Symptom]:
        relapses = call_catching_errors(
            partial(self._relapses.list_symptoms, state, self.log.problems)
        )
        # A service that cannot be checked is reported by `list_symptoms`.
        symptoms = list_symptoms(self._features, state, self.etcd)
        return symptoms + (relapses if isinstance(relapses, list) else [])

    async def _store_log(self) -> None:
        """Store a changed log. Alerts go out even if that fails: a full etcd is worth one."""
        if (log := self.log) == self._stored:
            return
        txn = Txn((self._fence,), (Put(PROBLEMS_KEY, encode(log)),))
        with log_failure(self._environment.log, "problems not stored", DrayError, TimeoutError):
            async with asyncio.timeout(STORE_TIMEOUT_S):
                if isinstance(await self._environment.store.commit(txn), Committed):
                    self._stored = log

    async def _poll_etcd(self) -> None:
        """Ask etcd's servers apart from the main poll, since one that is down is slow to tell."""
        environment = self._environment
        while True:
            await sleep_in_step(environment.clock, ETCD_POLL_INTERVAL_S)
            with log_failure(environment.log, "etcd health not checked", DrayError):
                self.etcd = await fetch_etcd_statuses(environment, self._states)
