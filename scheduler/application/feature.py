"""Defines what a feature declares, and what the scheduler gives to its handlers and loops."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from dray.scheduler.commands.preview import DryRunPlanner
from dray.scheduler.commands.writer import Writer
from dray.scheduler.leader.election.driver import LeaderTerm
from dray.scheduler.leader.leadership import SchedulerLeadership
from dray.scheduler.metrics import Metrics
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.scheduler.state.environment import SchedulerEnvironment, StateProvider, response_header
from dray.scheduler.state.paging import Paginator
from dray.scheduler.state.peers import ChannelFactory, Peers
from dray.scheduler.store.etcd.store import EtcdStore
from dray.views import EtcdStatus, ResponseHeader

Loops: TypeAlias = Mapping[str, Callable[[], Awaitable[None]]]
"""By name. Each runs until it is cancelled, and is restarted if it fails."""


@dataclass(frozen=True, slots=True)
class Feature:
    """Everything that one subject adds to a scheduler.

    Attributes:
        handlers: The classes whose methods declare its RPCs.
        loops: Lists what runs on every scheduler.
        leader_loops: Lists what runs on the leader, during one term.
        checks: Lists the checks that find its problems.
    """

    handlers: tuple[type[Handlers], ...] = ()
    loops: Callable[[Daemon], Loops] = lambda _: {}
    leader_loops: Callable[[LeadingDaemon], Loops] = lambda _: {}
    checks: Callable[[ClusterState, Sequence[EtcdStatus]], Checks] = lambda *_: {}


class Application:
    """The features of one scheduler, and the parts that they share."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        channel_to: ChannelFactory,
        features: Sequence[Feature],
    ) -> None:
        self.environment = environment
        self.features = features
        self.states = StateProvider(environment)
        self.peers = Peers(environment, channel_to)
        self.previews = DryRunPlanner(environment)
        self.writer = Writer(environment, self.states, self.previews, self.peers)
        self.paginator = Paginator(environment.scheduler_id, self.states, environment.clock)
        self._parts: dict[object, Any] = {}

    def get[T](self, part: Callable[[Application], T]) -> T:
        """Return this scheduler's only instance of a feature's class."""
        if part not in self._parts:
            self._parts[part] = part(self)
        instance: T = self._parts[part]
        return instance


class Handlers:
    """The base of the classes that handle RPCs."""

    def __init__(self, app: Application) -> None:
        self._app = app
        self._environment = app.environment
        self._states = app.states
        self._writer = app.writer

    def _build_header(self, *, is_observed: bool = True) -> ResponseHeader:
        """Return the header of a streamed response."""
        snapshot = self._environment.mirror.snapshot
        return response_header(self._environment, snapshot, is_observed=is_observed)


@dataclass(frozen=True)
class Daemon:
    """The running scheduler, as a feature's loops see it."""

    app: Application
    settings: SchedulerSettings
    metrics: Metrics
    etcd: EtcdStore


@dataclass(frozen=True)
class LeadingDaemon(Daemon):
    """The running scheduler during one of its terms."""

    term: LeaderTerm
    streams: NodeStreams
    leadership: SchedulerLeadership
