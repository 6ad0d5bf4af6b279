"""Defines the status and usage that nodes report for a task.

Separate from `state`, so that listing tasks does not import the full task spec.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from dray.names import TaskId

ASLEEP_UNTIL_UNIX_S: Final = 253_370_764_800.0
"""The next attempt time of a task scaled to zero: the year 9999, unless a client connects."""

PORT_TIMEOUT_S: Final = 900.0
"""How long a task without a health check may take to listen, before it counts as unhealthy."""


class AttemptState(enum.IntEnum):
    """The state of one container run of a task. It only increases within an attempt.

    Waiting states come first, then RUNNING, then the terminal states. A local restart is a new
    attempt.
    """

    PENDING = 10
    """Accepted by the node; waits for its dependencies, its turn or its backoff."""
    PULLING = 20
    """The image is being fetched; not bounded by the start deadline."""
    CREATING = 30
    """Volumes, addresses and the container are being made."""
    STARTING = 40
    """Docker was told to start it, or its start hooks run."""
    RUNNING = 50
    STOPPING = 60
    """Withdrawn from discovery, draining, or sent its stop signal."""
    COMPLETED = 70
    """Exited with code 0."""
    FAILED = 80
    """Exited with another code, or was killed (out of memory)."""
    REJECTED = 90
    """Never ran, because of its image, a mount, an address, a port or a Docker error.

    `AttemptReport.reason` says which.
    """
    STOPPED = 100
    """Stopped on request."""


TERMINAL_ATTEMPT_STATES: Final = frozenset(
    {AttemptState.COMPLETED, AttemptState.FAILED, AttemptState.REJECTED, AttemptState.STOPPED}
)


class Health(enum.Enum):
    """The health check status of a container."""

    NONE = 1
    """There is no check."""
    STARTING = 2
    HEALTHY = 3
    UNHEALTHY = 4


@dataclass(frozen=True, slots=True)
class TaskPorts:
    """The TCP ports of a running container.

    Attributes:
        listening: The ports that it opened while it started and still listens on, ascending.
        missing: The ports that its clients need and that accept no connections, ascending.
        is_server: The container listens on a port of its routes, its file or its image, and none is
            missing.
        startup_s: How long after its start it became a server.
        used: The ports among `listening` that had connections lately; measured only if there are
            several.
        stalled_after_s: How long after its start it stopped answering; 0: it answers, or it is not
            watched.
        unanswered: Connections to its routed ports that have long waited for a first response;
            0: none, or they are not counted. Without routes, all declared ports count, and the
            connections that were served are subtracted.
        queued: How many of those the server has not even accepted.
    """

    listening: tuple[int, ...] = ()
    missing: tuple[int, ...] = ()
    is_server: bool = False
    startup_s: float = 0.0
    used: tuple[int, ...] = ()
    stalled_after_s: float = 0.0
    unanswered: int = 0
    queued: int = 0


@dataclass(frozen=True, slots=True)
class ExpectedPorts:
    """What the tasks of a service were seen to listen on, and is expected of their successors.

    Attributes:
        listening: The ports that all its servers listened on, ascending.
        startup_s: How long the fastest of them needed to start.
        allows_standby: Some replicas do not listen while another one does.
        published: The published ports that led to one of `listening`, ascending.
        used: The ports among `listening` that had connections lately, ascending.
        has_slow_successor: A new task is slow to start beside an old one, so nodes watch whether
            the old one still answers.
        counts_unanswered: A new release has yet to answer, so nodes report `TaskPorts.unanswered`.
    """

    listening: tuple[int, ...] = ()
    startup_s: float = 0.0
    allows_standby: bool = False
    published: tuple[int, ...] = ()
    used: tuple[int, ...] = ()
    has_slow_successor: bool = False
    counts_unanswered: bool = False

    @property
    def standby_after_s(self) -> float:
        """The age at which a replica that does not listen is no longer merely slow."""
        return 15.0 + 2 * self.startup_s


@dataclass(frozen=True, slots=True)
class AttemptReport:
    """A node's report on the newest attempt of one task; (attempt, state) only increases.

    Attributes:
        task_id: The task.
        attempt: Number of the container run, from 1.
        state: The attempt's state.
        health: The task's health check status. Without a check it is STARTING, and later UNHEALTHY,
            while a port is missing.
        container_id: Docker's id; empty before CREATING is done.
        address: IPv4 address in the cluster's range; empty without one.
        address6: IPv6 address; empty without one.
        exit_code: Exit status once it ended by itself, else None.
        reason: Why the attempt is in this state, for display; empty when there is nothing to say.
        since_unix_s: When the attempt entered the state, seconds. This and the times below use the
            node's clock in a node's report, and the leader's clock in what the leader stores and
            serves.
        started_unix_s: When the container started; 0 before that.
        restarts: Attempts that ended by themselves within the restart window.
        next_attempt_unix_s: When the backoff ends; 0 when no restart is due.
        image_digest: Digest that the image reference was resolved to; empty before PULLING is done.
        restarts_total: How often the task's container was restarted after an exit or a lost lease.
        short_runs_s: Durations of its last consecutive short runs, oldest first
            (`dray.cluster.crash_loops`). Empty: the last run was healthy.
        interruption: Why dray or a reboot ended its last container; empty: it ended by itself.
        awaits_successor: The task's node has not begun an ordered stop, because the successor may
            be lost.
        ports: The container's TCP ports. None: it does not run, or its ports are not measured.
        is_rebooted: The task's container ended in a reboot, which the engine has yet to confirm.
        has_hook_failed: The container was stopped although a `pre_stop` hook failed, as `reason`
            says.
        container_number: The number in the name, the labels and the log lines of its container; 0:
            that of the attempt.
        has_run_well: The task's container has been started again after a run that went well.
        is_stopped_by_user: A user has ended the attempt with Docker, which is no failure of its
            program.
        is_paused: A user has paused the task's container.
    """

    task_id: TaskId
    attempt: int
    state: AttemptState
    health: Health = Health.NONE
    container_id: str = ""
    address: str = ""
    address6: str = ""
    exit_code: int | None = None
    reason: str = ""
    since_unix_s: float = 0.0
    started_unix_s: float = 0.0
    restarts: int = 0
    next_attempt_unix_s: float = 0.0
    image_digest: str = ""
    restarts_total: int = 0
    short_runs_s: tuple[float, ...] = ()
    interruption: str = ""
    awaits_successor: bool = False
    ports: TaskPorts | None = None
    is_rebooted: bool = False
    has_hook_failed: bool = False
    container_number: int = 0
    has_run_well: bool = False
    is_stopped_by_user: bool = False
    is_paused: bool = False

    @property
    def awaits_ports(self) -> bool:
        """Whether the task does not serve because a port is missing, and is no standby."""
        return (
            self.ports is not None and bool(self.ports.missing) and self.health is not Health.NONE
        )

    @property
    def is_asleep(self) -> bool:
        """Whether the next attempt starts with the next connection."""
        is_far = self.next_attempt_unix_s > ASLEEP_UNTIL_UNIX_S / 2  # clocks differ a little
        return self.state is AttemptState.COMPLETED and is_far


@dataclass(frozen=True, slots=True)
class TaskUsage:
    """The resource usage of one task. Counters start with the container.

    Attributes:
        task_id: The task.
        cpu_millis: Average over the last interval.
        memory_bytes: Working set, plus what the kernel has moved to swap.
        network_rx_bytes: Counter of bytes received.
        network_tx_bytes: Counter of bytes sent.
        block_read_bytes: Counter of bytes read.
        block_write_bytes: Counter of bytes written.
        pids: Processes.
        connections_millis: New TCP connections to it, thousandths a second: average over the last
            interval.
        requests_millis: Requests to it through the cluster's proxies, thousandths a second: average
            over the last minute. The leader knows it, not the node.
        listening_ports: TCP ports on which it accepts connections from others, the lowest 64.
        has_listening_ports: Whether `listening_ports` was measured.
        has_replied: The task has sent data in an interval in which it accepted a TCP connection.
        cache_bytes: The part of `memory_bytes` that the kernel can reclaim.
        loopback_ports: TCP ports on which it listens on localhost only, the lowest 64.
    """

    task_id: TaskId
    cpu_millis: int = 0
    memory_bytes: int = 0
    network_rx_bytes: int = 0
    network_tx_bytes: int = 0
    block_read_bytes: int = 0
    block_write_bytes: int = 0
    pids: int = 0
    connections_millis: int = 0
    requests_millis: int = 0
    listening_ports: tuple[int, ...] = ()
    has_listening_ports: bool = False
    has_replied: bool = False
    cache_bytes: int = 0
    loopback_ports: tuple[int, ...] = ()

    @property
    def needed_bytes(self) -> int:
        """The memory that it cannot run without."""
        return self.memory_bytes - self.cache_bytes
