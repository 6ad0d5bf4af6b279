"""The records of a run, stored as JSON lines. Times are Unix seconds of the machine's clock."""

from __future__ import annotations

import dataclasses
import enum
import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_args

HANDED_OVER: Final = "handed over"  # the detail of a reboot whose volume had moved in time
BAD_RELEASE: Final = "bad"  # prefix of releases that are broken on purpose


class Kind(enum.StrEnum):
    """What the operator can do."""

    DEPLOY = "deploy"
    DEPLOY_DATABASE = "deploy_database"
    DEPLOY_BAD = "deploy_bad"
    CHANGE_SECRET = "change_secret"
    CHANGE_CONFIG = "change_config"
    REVERT = "revert"
    SCALE = "scale"
    MOVE_VOLUME = "move_volume"
    BACK_UP = "back_up"
    RESTORE_VOLUME = "restore_volume"
    REVERT_DATA = "revert_data"
    RENAME_DATABASE = "rename_database"
    DOUBLE_DATABASE = "double_database"
    INTERRUPT_DEPLOY = "interrupt_deploy"
    INTERRUPT_MOVE = "interrupt_move"
    INTERRUPT_BACKUP = "interrupt_backup"
    INTERRUPT_RESTORE = "interrupt_restore"
    INTERRUPT_REVERT = "interrupt_revert"
    DEPLOY_DOCKER = "deploy_docker"
    SLOW_REGISTRY = "slow_registry"
    CHANGE_ROUTE = "change_route"
    REJECT_ROUTE = "reject_route"
    DISTURB_DEPLOY = "disturb_deploy"
    DRAIN = "drain"
    RESTART_DAEMON = "restart_daemon"
    REPLACE_MANAGER = "replace_manager"
    CHANGE_ENCRYPTION = "change_encryption"
    BLIP = "blip"
    POWER_CUT = "power_cut"
    FAIL_OVER = "fail_over"
    HAND_OVER = "hand_over"
    HANG_ENGINE = "hang_engine"
    HANG_AND_FAIL_OVER = "hang_and_fail_over"
    DAMAGE_CONTAINER = "damage_container"
    EXPIRE_LOGIN = "expire_login"
    JUMP_CLOCK = "jump_clock"
    FILL_DISK = "fill_disk"
    STARVE_CPU = "starve_cpu"
    KILL_FENCE = "kill_fence"
    KILL_DRAY = "kill_dray"


@dataclass(frozen=True, slots=True)
class Run:
    """The frame of a run: operations begin at `start`, all faults are undone at `healed`."""

    start: float
    healed: float
    end: float
    hosts: Sequence[str]
    managers: Sequence[str]
    clients: Sequence[str]
    failover_wait_s: float = 0.0
    """How long data, and the services beside it, wait for a lost host."""
    older_hosts: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Operation:
    """A user operation or a fault.

    Attributes:
        host: The host that it was done to, if any.
        stops: Services that the user asked to stop or to replace stop-first; with a `host`, only
            on that host. "*" is all.
        shutdown_s: How long the host of an outage was still on, because it was shutting down.
        scales_to: The number of `web` replicas that the user asked for; 0 if unchanged.
        victims: Containers that the operator killed.
        succeeded: False if a command failed, so that the request may be carried out later; or if
            a killed fence did not return.
    """

    kind: str
    start: float
    end: float
    host: str = ""
    detail: str = ""
    stops: Sequence[str] = ()
    scales_to: int = 0
    victims: Sequence[str] = ()
    succeeded: bool = True
    shutdown_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Command:
    """A `dray` or `docker` command of an operation, and what exit code 0 would claim.

    Attributes:
        service: The service that it changes, if any.
        replicas: How many containers of that service must serve afterwards.
        release: The release that all of them must run; "" for any good one.
        replaces: All of them must be new.
        is_blocked: A failed migration must keep it from starting any task of that service.
        may_fail: A failure is a correct result even without a fault.
        host: Where all of them must run; "" for anywhere.
        refusal: It must be refused, with a message that has this word.
        interrupted: When it got SIGINT; 0 if it did not.
        route: The version of the shop's route that it deploys, if any.
        program: "dray", or "docker" on dray's Docker API.
    """

    kind: str
    arguments: Sequence[str]
    start: float
    end: float
    exit_code: int
    output: str = ""
    service: str = ""
    replicas: int = 0
    release: str = ""
    replaces: bool = False
    may_fail: bool = False
    is_blocked: bool = False
    host: str = ""
    refusal: str = ""
    interrupted: float = 0.0
    route: str = ""
    program: str = "dray"


@dataclass(frozen=True, slots=True)
class Interruption:
    """The time from the start of an interrupted command until the user's next change.

    If the command has begun, `replicas` containers of `service` must run at the end, all of them
    with `release` and on `host`, if these are given.
    """

    kind: str
    start: float
    end: float
    volume: str = ""
    service: str = ""
    replicas: int = 0
    release: str = ""
    host: str = ""


@dataclass(frozen=True, slots=True)
class Poll:
    """The operation that `dray volume ls` showed, and whether its result was there afterwards."""

    at: float
    volume: str
    operation: str
    is_done: bool = False


@dataclass(frozen=True, slots=True)
class DataRevert:
    """A `revert --with-data` to `release` began at `at`; the `up` had ended at `deployed`."""

    at: float
    deployed: float
    release: str


@dataclass(frozen=True, slots=True)
class SetAside:
    """The keys in the volume that a revert kept; the `up` that it undid began at `since`."""

    since: float
    ranges: Sequence[Sequence[int]]


@dataclass(frozen=True, slots=True)
class Report:
    """The output of `ps`, `explain` or `status`: parsed JSON, or text."""

    command: str
    start: float
    end: float
    exit_code: int
    output: Any
    service: str = ""


@dataclass(frozen=True, slots=True)
class Started:
    """An engine started a container."""

    at: float
    container: str
    host: str
    service: str
    slot: int
    task: str
    release: str = ""
    attempt: int = 1


@dataclass(frozen=True, slots=True)
class Event:
    """One of dray's events, dated `at` by the leader; it appeared between `after` and `seen`."""

    at: float
    subject: str
    message: str
    reason: str
    task: str = ""
    attempt: int = 0
    after: float = 0.0
    seen: float = 0.0


@dataclass(frozen=True, slots=True)
class TaskRecord:
    """Why a container has ended, according to `dray ps -a`.

    With `is_final` its task was removed, which also ends the attempts that the leader never saw.
    """

    task: str
    attempt: int
    reason: str
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class RouteProbe:
    """A host's proxy served a request with this version of the shop's route."""

    start: float
    end: float
    host: str
    route: str


@dataclass(frozen=True, slots=True)
class Health:
    """A container's health check changed its result."""

    at: float
    container: str
    is_healthy: bool


@dataclass(frozen=True, slots=True)
class Signalled:
    """An engine was asked to stop or kill a container."""

    at: float
    container: str


@dataclass(frozen=True, slots=True)
class Exited:
    """A container is gone. `last_seen` is when the kernel last listed a process in it, or 0."""

    at: float
    container: str
    last_seen: float = 0.0


@dataclass(frozen=True, slots=True)
class Write:
    """A store acknowledged a write."""

    at: float
    store: str
    key: int


@dataclass(frozen=True, slots=True)
class Read:
    """All keys of a store, as inclusive ranges."""

    start: float
    end: float
    store: str
    ranges: Sequence[Sequence[int]]


@dataclass(frozen=True, slots=True)
class Failover:
    """dray's claim that the replicated volume left a host, and lost at most so much."""

    host: str
    loss_max_s: float


@dataclass(frozen=True, slots=True)
class Prediction:
    """The services that `dray cluster risks` named before a power cut, and those still down."""

    start: float
    end: float
    host: str
    is_known: bool = True
    affected: Sequence[str] = ()
    down: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Progress:
    """A client got a good response. Recorded every few seconds."""

    at: float
    client: str


@dataclass(frozen=True, slots=True)
class Failure:
    """A client's request failed.

    Attributes:
        start: The last good response on its connection, or else when the request began.
        service: Where the client connects to.
        entry: The host through which it connects.
        was_established: A long connection broke, as opposed to a failed new one or an error page.
        task: The other end of that connection, if the responses name it.
        needs: Services with data that the request cannot do without.
    """

    start: float
    end: float
    client: str
    service: str
    entry: str
    error: str
    was_established: bool = False
    task: str = ""
    needs: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Load:
    """Runnable threads per core on the machine, averaged over about a second."""

    at: float
    per_core: float


Record = (
    Run | Operation | Command | Report | Started | Health | Signalled | Exited | Write | Read
    | Failover | Progress | Failure | Load | Interruption | Poll | DataRevert | SetAside
    | Event | TaskRecord | RouteProbe | Prediction
)  # fmt: skip
_TYPES: Final = {kind.__name__: kind for kind in get_args(Record)}


class Recorder:
    """Appends records to a file that several threads and processes share."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, record: Record) -> None:
        """Append a record with a single write, so that lines never interleave."""
        line = json.dumps({"type": type(record).__name__, **dataclasses.asdict(record)})
        descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(descriptor, f"{line}\n".encode())
        finally:
            os.close(descriptor)


def load(path: Path) -> list[Record]:
    """Read a history, without a last line that is still being written."""
    rows = [json.loads(line) for line in path.read_text().split("\n")[:-1]]
    return [_TYPES[row.pop("type")](**row) for row in rows]


def to_keys(ranges: Iterable[Sequence[int]]) -> set[int]:
    """Expand inclusive ranges."""
    return {key for first, last in ranges for key in range(first, last + 1)}


def to_ranges(keys: Iterable[int]) -> list[list[int]]:
    """Compress keys into sorted, inclusive ranges."""
    ranges: list[list[int]] = []
    for key in sorted(set(keys)):
        if ranges and ranges[-1][1] == key - 1:
            ranges[-1][1] = key
        else:
            ranges.append([key, key])
    return ranges
