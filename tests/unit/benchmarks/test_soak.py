"""The soak test's checker passes a sound history, and finds each violation that is put into it."""

from __future__ import annotations

import dataclasses
import itertools
import math
from pathlib import Path

import pytest

from benchmarks.soak import history
from benchmarks.soak.check_guarantees import check_singleton
from benchmarks.soak.check_risk_predictions import judge_predictions
from benchmarks.soak.checker import check, summarize
from benchmarks.soak.history import (
    Command,
    DataRevert,
    Event,
    Exited,
    Failover,
    Failure,
    Health,
    Interruption,
    Kind,
    Load,
    Operation,
    Poll,
    Prediction,
    Progress,
    Read,
    Record,
    Report,
    RouteProbe,
    Run,
    SetAside,
    Signalled,
    Started,
    TaskRecord,
    Write,
)
from benchmarks.soak.plan import list_reachable, plan_lanes
from benchmarks.soak.timeline import JOURNAL, Timeline
from benchmarks.soak.volume_inspection import read_ledger
from tests.tools.layers import SOAK_ARGUMENTS

HOSTS = [f"host{number}" for number in range(1, 6)]
RUN = Run(100, 400, 420, HOSTS, HOSTS[:3], ["web-1"])
PLACES = {
    "web.1": "host1",
    "web.2": "host2",
    "nginx.1": "host1",
    "nginx.2": "host2",
    "worker.1": "host3",
    "billing.1": "host4",
    "db.1": "host5",
    "redis.1": "host3",
    "cart.1": "host4",
}


def start(at, slot, host, *, release="1", healthy=True, task="") -> list[Record]:
    """Return the start of the container `SLOT@AT`, which is healthy a second later."""
    name, (service, number) = f"{slot}@{at}", slot.split(".")
    started = Started(at, name, host, service, int(number), task or name, release)
    has_check = service in ("web", "nginx", "db", "postgres", "redis", "cart")
    return [started, *([Health(at + 1, name, True)] if healthy and has_check else [])]


def stop(at, container, reason="new revision") -> list[Record]:
    """Return a stop by the engine, and what `ps -a` says about it."""
    ended = [Signalled(at, container), Exited(at + 1, container, at + 0.9)]
    return [*ended, TaskRecord(container, 1, reason)]


def replace(at, slot, *, gap_s, release="1") -> list[Record]:
    """Stop a slot's first container; its successor starts so much later, or earlier."""
    return [*stop(at, f"{slot}@10"), *start(at + gap_s, slot, PLACES[slot], release=release)]


def resume_engine(*, stop_after_s) -> list[Record]:
    """Start the singleton when its hung engine resumes, stop it again, and replace it."""
    return [
        Operation(Kind.HANG_ENGINE, 180, 199.5, "host4", victims=["billing.1@10"]),
        Exited(181, "billing.1@10", 180.9),
        *start(200, "billing.1", "host4"),
        *stop(200 + stop_after_s, "billing.1@200"),
        *start(205, "billing.1", "host4"),
    ]


def status(at, ready=5, healthy=3) -> Report:
    """Return a report of `dray status`."""
    etcd = [{"is_healthy": index < healthy} for index in range(3)]
    return Report("status", at, at + 1, 0, {"nodes": {"ready": ready}, "etcd": etcd})


def ps(at, state="running") -> Report:
    """Return a report of `dray ps` about the first container of web.1."""
    task = {"service": "web", "slot": 1, "node": "host1", "task_id": "web.1@10"}
    return Report("ps", at, at + 1, 0, [{**task, "state": state, "health": "healthy"}])


def explain(at, service, desired) -> Report:
    """Return a report of `dray explain` that says that all is well."""
    text = f"shop/{service}: {desired} of {desired} running\nit runs as it should\n"
    return Report("explain", at, at + 1, 0, text, service)


def up(exit_code, release="2", **claims) -> Command:
    """Return a `dray up` from 190 to 230 s."""
    return Command(Kind.DEPLOY, ["up"], 190, 230, exit_code, "", "web", 2, release, **claims)


def sound_history() -> list[Record]:
    """Return a run in which a daemon restarts and nothing goes wrong."""
    return [
        RUN,
        *(record for slot, host in PLACES.items() for record in start(10, slot, host)),
        *(Started(10, f"proxy-{host}", host, "proxy", 0, host) for host in HOSTS),
        *(
            Write(100 + key, store, key)
            for store in ("db", "redis", "cart")
            for key in range(1, 21)
        ),
        *(Read(410, 411, store, [[1, 20]]) for store in ("db", "redis", "cart")),
        *(RouteProbe(101, 101.1, host, "1") for host in HOSTS),
        Operation(Kind.RESTART_DAEMON, 105, 108, "host2"),
        *(ps(101), explain(102, "web", 2), status(415), Progress(415, "web-1")),
    ]


BREAK = Failure(200, 201, "postgres-1", "db", "host1", "reset", was_established=True)
WEB_BREAK = Failure(200, 201, "web-1", "web", "host2", "reset", True, "web.1@10")
KILLED_BEFORE = Operation(Kind.KILL_DRAY, 140, 180, "host1")
ERROR_PAGE = Failure(200, 201, "https-page", "proxy", "host1", "HTTP 502")
CRASH = [
    Operation(Kind.HANG_ENGINE, 199, 240, "host1", victims=["web.1@10"]),
    Exited(200, "web.1@10", 199.9),
    *start(241, "web.1", "host1"),
]
CRASH_LOOP = [
    *stop(200, "worker.1@10"),
    *(
        record
        for at in (199, 212, 225, 238, 251)
        for record in (
            *start(at, "worker.1", "host3", release="bad-2", task="looping"),
            Exited(at + 12, f"worker.1@{at}", at + 11.9),
        )
    ),
    *start(262, "worker.1", "host3"),
]
ROLLOUT = [
    *replace(205, "web.1", gap_s=-5, release="2"),
    *replace(215, "web.2", gap_s=-5, release="2"),
]
BAD_START = start(200, "web.1", "host3", release="bad-2", healthy=False)
BLIP = Operation(Kind.BLIP, 195, 215, "host4")


def scale_down_after_power_cut(at) -> list[Record]:
    """Scale from 3 to 2 replicas at 200 s; one that should stay loses power before."""
    return [
        *start(150, "web.3", "host3"),
        Operation(Kind.SCALE, 175, 205, scales_to=2),
        Operation(Kind.POWER_CUT, at, 220, "host2"),
        Exited(at, "web.2@10", at - 0.1),
        *stop(200, "web.3@150"),
        *start(205, "web.2", "host3"),
    ]


def lose_successor(at, *, healthy=True) -> list[Record]:
    """Signal web.1 at 200 s; its successor loses power before."""
    return [
        *start(170, "web.1", "host3", healthy=healthy),
        Operation(Kind.POWER_CUT, at, 220, "host3"),
        Exited(at, "web.1@170", at - 0.1),
        *replace(200, "web.1", gap_s=3),
    ]


def fail_over(*, written_at, stated_s) -> list[Record]:
    """Cut the power of the replicated volume's host at 200 s, and lose one write."""
    return [
        Write(written_at, "cart", 21),
        *(Operation(kind, 200, 220, "host4") for kind in (Kind.FAIL_OVER, Kind.POWER_CUT)),
        Exited(200, "cart.1@10", 199.9),
        *start(215, "cart.1", "host1"),
        *([Failover("host4", stated_s)] if stated_s else []),
    ]


def rename(*, gap_s) -> list[Record]:
    """Rename the database; the old container exits at 201 s, the new one starts so much later."""
    return [
        Operation(Kind.RENAME_DATABASE, 190, 230, stops=["db"]),
        *stop(200, "db.1@10"),
        *start(201 + gap_s, "postgres.1", "host5"),
    ]


def scale_database(exit_code, output="") -> Command:
    """Return a request for a second database server."""
    arguments = ["scale", "db=2"]
    return Command(Kind.DOUBLE_DATABASE, arguments, 200, 201, exit_code, output, refusal="pgdata")


def revert_data(*, present, set_aside, is_reverted=True) -> list[Record]:
    """Write key 21 before an `up` of the cart, 22 during it, 23 after it, and 24 after a revert."""
    return [
        Operation(Kind.REVERT_DATA, 190, 240, stops=["cart"]),
        *(Write(at, "cart", key) for key, at in {21: 194, 22: 196, 23: 210, 24: 230}.items()),
        *replace(200, "cart.1", gap_s=2, release="2"),
        DataRevert(215, 205, "1"),
        *([*stop(218, "cart.1@202"), *start(222, "cart.1", "host4")] if is_reverted else []),
        *([SetAside(195, history.to_ranges(set_aside))] if set_aside else []),
        Read(235, 236, "cart", history.to_ranges([*range(1, 21), *present])),
    ]


def interrupt(*polls, kind=Kind.INTERRUPT_MOVE, **result) -> list[Record]:
    """Interrupt a command on the volume of the cart; a poll is the shown operation, or "done"."""
    return [
        Operation(kind, 190, 240, stops=["cart"]),
        Command(kind, ["volume"], 190, 192.2, 130, interrupted=192),
        *(
            Poll(193 + index, "cartdata", "" if text == "done" else text, text == "done")
            for index, text in enumerate(polls)
        ),
        Interruption(kind, 190, 230, "cartdata", **result),
    ]


def kill(kind, **fields) -> Operation:
    """Kill processes on the cart's host, from 195 to 230 s."""
    return Operation(kind, 195, 230, "host4", **fields)


MOVED = {"service": "cart", "replicas": 1, "host": "host1"}
MOVE = [*stop(200, "cart.1@10"), *start(205, "cart.1", "host1")]
INTERRUPTED_UP = Interruption(Kind.INTERRUPT_DEPLOY, 190, 230, "", "web", 2, "2")
LEADER_CHANGE = Operation(Kind.RESTART_DAEMON, 193, 196, "host1")


def event(at, message, task="", reason="new revision", attempt=0) -> Event:
    """Return an event about the slot with which its message begins, seen between 190 and 300 s."""
    return Event(
        at, f"shop/{message.split()[0]}", f"shop/{message}", reason, task, attempt, 190, 300
    )


def update(*events, reason="") -> list[Record]:
    """Replace web.1 on host1, start-first: the new task starts at 195 s, the old stops at 200."""
    return [*start(195, "web.1", "host1"), *stop(200, "web.1@10", reason), *events]


def lose_lease(*events, fault=BLIP) -> list[Record]:
    """Let the guard kill the singleton at 200 s; its task runs again at 220 s."""
    again = Started(220, "again", "host4", "billing", 1, "billing.1@10", attempt=2)
    return [fault, Exited(200, "billing.1@10", 199.9), again, *events]


def restarted(attempt, reason="task interrupted") -> Event:
    """Return the event of a node's report on the singleton's task."""
    return event(221, "billing.1 was restarted: lease expired", "billing.1@10", reason, attempt)


def change_route(exit_code, *, stale, **claims) -> list[Record]:
    """Deploy version 2 of the route until 230 s; host3 serves version 1 at some times."""
    return [
        Command(Kind.CHANGE_ROUTE, ["up"], 190, 230, exit_code, route="2", **claims),
        *(RouteProbe(at, at + 0.1, "host1", "2") for at in (231, 270)),
        *(RouteProbe(at, at + 0.1, "host3", "1") for at in stale),
    ]


def docker(exit_code, output="") -> Command:
    """Return a `docker service update` of `web` to release 2, from 190 to 230 s."""
    return dataclasses.replace(up(exit_code, program="docker"), output=output)


def fault(kind, host, **fields) -> Operation:
    """Return a fault from 195 to 255 s."""
    return Operation(kind, 195, 255, host, **fields)


MOVES = event(194, "web.1 moves from host1 to host1", "web.1@195")
STOPS = event(199, "web.1 stops on host1", "web.1@10")
TIMEOUT = dataclasses.replace(BREAK, error="TimeoutError('timed out')")
REDIS_ERROR = Failure(200, 201, "redis-1", "redis", "host1", "MISCONF", True, needs=["redis"])
REDIS_EXITS = [Exited(200, "redis.1@10", 199.9), *start(260, "redis.1", "host3")]
SLOW_PULL = [
    Operation(Kind.SLOW_REGISTRY, 190, 250),
    Operation(Kind.DEPLOY_DOCKER, 230, 250, stops=["billing"]),
]

# Name: the records that are added, and the rule that they break.
VIOLATIONS = {
    "a failover loses more than it states": (fail_over(written_at=180, stated_s=15), "lost-write"),
    "a failover exceeds volume_loss": (fail_over(written_at=130, stated_s=90), "lost-write"),
    "a move loses a write": (fail_over(written_at=199, stated_s=0), "lost-write"),
    "a failover starts a second writer": (
        [BLIP, *start(200, "cart.1", "host1"), *stop(202, "cart.1@10")],
        "two-writers",
    ),
    "an armed volume waits for its node": (
        [Operation(Kind.FAIL_OVER, 200, 245, "host4")],
        "no-failover",
    ),
    "a damaged container is not named": (
        [Operation(Kind.DAMAGE_CONTAINER, 200, 245, "host4", succeeded=False)],
        "hidden-damage",
    ),
    "an armed volume stays on a host that reboots": (
        [Operation(Kind.HAND_OVER, 200, 245, "host4", succeeded=False)],
        "no-handover",
    ),
    "a handover loses a write that another failover would excuse": (
        [
            *fail_over(written_at=199, stated_s=20),
            Operation(Kind.HAND_OVER, 200, 220, "host4", detail="handed over"),
        ],
        "lost-write",
    ),
    "one lost witness stops the writer": (
        [dataclasses.replace(BLIP, host="host1"), *replace(205, "cart.1", gap_s=9)],
        "needless-stop",
    ),
    "a write is lost": ([Write(300, "db", 21)], "lost-write"),
    "an older volume serves for a while": ([Read(300, 301, "redis", [[1, 5]])], "lost-write"),
    "a singleton starts beside one that is cut off": (
        [BLIP, *start(200, "billing.1", "host1"), *stop(202, "billing.1@10")],
        "singleton-twice",
    ),
    "a daemon restart resets a connection": (
        [Operation(Kind.RESTART_DAEMON, 199, 203, "host5"), BREAK],
        "broken-connection",
    ),
    "a blip of another host resets a connection": ([BLIP, BREAK], "broken-connection"),
    "another replica's stop resets a connection": (
        [
            *replace(200, "web.2", gap_s=-5),
            dataclasses.replace(BREAK, service="web", task="web.1@10"),
        ],
        "broken-connection",
    ),
    "a request fails in a rolling update": ([*ROLLOUT, ERROR_PAGE], "failed-request"),
    "the successor starts after the stop": (replace(200, "web.1", gap_s=5), "needless-stop"),
    "the successor is not healthy yet": (replace(200, "web.1", gap_s=-0.5), "needless-stop"),
    "scaling down ignores a known loss": (scale_down_after_power_cut(180), "needless-stop"),
    "the successor was lost before the stop began": (lose_successor(180), "needless-stop"),
    "the lost successor never served": (lose_successor(195, healthy=False), "needless-stop"),
    "a hung engine excuses no later stop": (resume_engine(stop_after_s=2), "needless-stop"),
    "a blip excuses no stop": (
        [Operation(Kind.BLIP, 197, 199, "host1"), *replace(200, "web.1", gap_s=5)],
        "needless-stop",
    ),
    "a drain of another host excuses no stop": (
        [Operation(Kind.DRAIN, 195, 210, "host1", stops=["db"]), *replace(200, "db.1", gap_s=5)],
        "needless-stop",
    ),
    "a singleton stops in a quick daemon restart": (
        [Operation(Kind.RESTART_DAEMON, 198, 201, "host4"), *replace(200, "billing.1", gap_s=9)],
        "needless-stop",
    ),
    "ps shows a dead task as running": ([*CRASH, ps(215)], "wrong-ps"),
    "ps shows a serving task as failed": ([ps(300, "failed")], "wrong-ps"),
    "ps hides a failing health check": (
        [Health(200, "web.1@10", False), ps(215), Health(220, "web.1@10", True)],
        "wrong-ps",
    ),
    "ps fails without a fault": ([Report("ps", 300, 301, 1, "no scheduler")], "wrong-ps"),
    "explain hides a dead replica": ([*CRASH, explain(215, "web", 2)], "wrong-explain"),
    "explain hides a crash loop": ([*CRASH_LOOP, explain(261, "worker", 1)], "wrong-explain"),
    "status counts a node that is away": ([BLIP, status(210)], "wrong-status"),
    "status counts an etcd server that is away": (
        [dataclasses.replace(BLIP, host="host1"), status(210, ready=4)],
        "wrong-status",
    ),
    "status loses a node without a fault": ([status(300, ready=4)], "wrong-status"),
    "up succeeds with the old release": ([up(0)], "wrong-exit-code"),
    "up succeeds without replacing": ([up(0, "1", replaces=True)], "wrong-exit-code"),
    "up succeeds with a bad release": ([up(0, "bad-2")], "wrong-exit-code"),
    "up fails without a fault": ([*ROLLOUT, up(1)], "wrong-exit-code"),
    "up says rolled back, and is not": (
        [*BAD_START, up(3, "bad-2", may_fail=True), *stop(300, "web.1@200")],
        "wrong-exit-code",
    ),
    "stop succeeds while the service runs": (
        [Command(Kind.MOVE_VOLUME, ["stop", "db"], 200, 201, 0, service="db")],
        "wrong-exit-code",
    ),
    "revert starts a release that never served": (
        [
            *BAD_START,
            *stop(210, "web.1@200"),
            Command(Kind.REVERT, ["revert", "web"], 195, 212, 0, service="web", replicas=2),
        ],
        "revert-to-failed",
    ),
    "a task never returns": (
        [Operation(Kind.POWER_CUT, 200, 210, "host4"), Exited(201, "billing.1@10", 200)],
        "no-recovery",
    ),
    "a dead replica stays on a hung engine": (
        [
            Operation(Kind.HANG_ENGINE, 199, 259, "host1", victims=["web.1@10"]),
            Exited(200, "web.1@10", 199.9),
            *start(260, "web.1", "host1"),
        ],
        "no-repair",
    ),
    "a changed secret skips the migration": (
        [*replace(205, "web.1", gap_s=-5), up(1, "bad-2", may_fail=True, is_blocked=True)],
        "skipped-migration",
    ),
    "a renamed database starts beside the old one": (rename(gap_s=-0.5), "two-writers"),
    "a database starts beside its earlier container": (
        [Operation(Kind.DEPLOY_DATABASE, 190, 230, stops=["db"]), *replace(200, "db.1", gap_s=0.5)],
        "two-writers",
    ),
    "ps shows a renamed database that has no container": (
        [Report("ps", 300, 301, 0, [{**ps(0).output[0], "service": "postgres"}])],
        "wrong-ps",
    ),
    "explain fails for the database without a rename": (
        [Report("explain", 200, 201, 1, "no such service", "db")],
        "wrong-explain",
    ),
    "a second database server is accepted": ([scale_database(0)], "wrong-exit-code"),
    "it is refused for another reason": ([scale_database(1, "no port")], "wrong-exit-code"),
    "a move succeeds, and the service is elsewhere": (
        [Command(Kind.INTERRUPT_MOVE, ["volume", "move"], 200, 210, 0, **MOVED)],
        "wrong-exit-code",
    ),
    "a command ignores Ctrl-C": ([*ROLLOUT, up(0, interrupted=192)], "wrong-exit-code"),
    "an interrupted command claims success": ([up(0, interrupted=229)], "wrong-exit-code"),
    "an interrupted up stays half done": (
        [INTERRUPTED_UP, *replace(205, "web.1", gap_s=-5, release="2")],
        "unfinished-operation",
    ),
    "an interrupted move never ends, also after a leader change": (
        [*interrupt("move", "move"), LEADER_CHANGE],
        "unfinished-operation",
    ),
    "an interrupted move is dropped": (interrupt("move", "", ""), "unfinished-operation"),
    "a moved volume's service stays behind": (
        interrupt("move", "done", **MOVED),
        "unfinished-operation",
    ),
    "a fault drops a revert": (
        [*interrupt("revert", "", kind=Kind.INTERRUPT_REVERT), LEADER_CHANGE],
        "unfinished-operation",
    ),
    "an interrupted revert rolls back only the service": (
        [
            *interrupt("", "", kind=Kind.INTERRUPT_REVERT, service="cart", release="0"),
            *replace(200, "cart.1", gap_s=2, release="0"),
        ],
        "unfinished-operation",
    ),
    "the volume is not listed after Ctrl-C": (interrupt(), "unfinished-operation"),
    "a move runs unseen": ([*interrupt("", "", "done", **MOVED), *MOVE], "hidden-operation"),
    "a volume is busy at the end": ([Poll(415, "pgdata", "restore")], "no-recovery"),
    "a killed fence stays away": ([kill(Kind.KILL_FENCE, succeeded=False)], "no-fence"),
    "a killed fence stops the writer": (
        [kill(Kind.KILL_FENCE), *replace(200, "cart.1", gap_s=5)],
        "needless-stop",
    ),
    "a host without dray loses its volume": ([kill(Kind.KILL_DRAY), *MOVE], "needless-failover"),
    "a host without dray breaks a database's connection": (
        [Operation(Kind.KILL_DRAY, 195, 230, "host5"), BREAK],
        "broken-connection",
    ),
    "a daemon that has returned breaks a connection, and keeps its server": (
        [KILLED_BEFORE, WEB_BREAK],
        "broken-connection",
    ),
    "a slot runs twice": (start(200, "web.1", "host3"), "no-recovery"),
    **{
        f"a stop has {name}": (records, "unrecorded-stop")
        for name, records in {
            "no record": update(),
            "only an exit code": update(reason="exit code 137"),
            "an event without a reason": update(dataclasses.replace(STOPS, reason="")),
            "only the event of its start": update(event(9, "web.1 starts on host1", "web.1@10")),
            "only the move that created it": update(
                event(9, "web.1 moves from host1 to host1", "web.1@10")
            ),
            "the event of another slot": update(event(199, "web.2 stops on host1")),
            "the event of another node": update(event(199, "web.1 moves from host2 to host1")),
            "the event of its successor": update(event(201, "web.1 stops on host1", "web.1@195")),
            "no record, during a partition": lose_lease(),
            "the event of an earlier restart": lose_lease(restarted(1)),
            "only the event of a failure": lose_lease(restarted(1, "task failed")),
            "the record of a later container": lose_lease(TaskRecord("billing.1@10", 2, "drained")),
            "the record of an earlier container": [
                *lose_lease(TaskRecord("billing.1@10", 1, "lease expired")),
                *(*stop(222, "again"), *start(225, "billing.1", "host1")),
            ],
            "only the later removal of its task": lose_lease(
                event(290, "billing.1 stops on host4", "billing.1@10")
            ),
        }.items()
    },
    "up succeeds while a proxy has the old route": (
        change_route(0, stale=[231]),
        "route-not-in-force",
    ),
    "up succeeds although a proxy rejects the route": (
        [fault(Kind.REJECT_ROUTE, "host3"), *change_route(0, stale=[231], may_fail=True)],
        "route-not-in-force",
    ),
    "another host's absence excuses no old route": (
        [fault(Kind.BLIP, "host4"), *change_route(0, stale=[231])],
        "route-not-in-force",
    ),
    "a host that has returned keeps the old route": (
        [fault(Kind.BLIP, "host3"), *change_route(0, stale=[290])],
        "route-not-in-force",
    ),
    "a later reboot brings the old route back": (
        [Operation(Kind.POWER_CUT, 240, 245, "host3"), *change_route(0, stale=[250])],
        "route-not-in-force",
    ),
    "explain hides a rejected route": (
        [*change_route(1, stale=[231, 270], may_fail=True), explain(250, "nginx", 2)],
        "route-not-in-force",
    ),
    "docker succeeds with the old release": ([docker(0)], "wrong-exit-code"),
    "docker rolls a good release back": ([docker(0, "rollback completed")], "wrong-exit-code"),
    "the singleton stops before its image can be there": (
        [*SLOW_PULL, *replace(200, "billing.1", gap_s=35)],
        "needless-stop",
    ),
    **{
        f"{kind} excuses no stop": (
            [fault(kind, "host5"), *replace(200, "db.1", gap_s=5)],
            "needless-stop",
        )
        for kind in (Kind.FILL_DISK, Kind.STARVE_CPU)
    },
    "a full disk elsewhere excuses no exit": (
        [fault(Kind.FILL_DISK, "host1"), *REDIS_EXITS],
        "needless-stop",
    ),
    "a full disk breaks a connection to a server without data": (
        [fault(Kind.FILL_DISK, "host1"), WEB_BREAK],
        "broken-connection",
    ),
    "a dead replica stays on a full disk": (
        [
            fault(Kind.FILL_DISK, "host1", victims=["web.1@10"]),
            CRASH[1],
            *start(256, "web.1", "host1"),
        ],
        "no-repair",
    ),
    "a worker's full disk stops an etcd server": (
        [fault(Kind.FILL_DISK, "host5"), status(210, healthy=2)],
        "wrong-status",
    ),
    "a starved server resets a connection": (
        [fault(Kind.STARVE_CPU, "host5"), BREAK],
        "broken-connection",
    ),
    "a starved entry host delays a connection": (
        [fault(Kind.STARVE_CPU, "host1"), TIMEOUT],
        "broken-connection",
    ),
}
EXCUSED = {
    "nothing happens": [],
    "a stop in `ps -a`": update(reason="new revision"),
    "a stop with its event": update(STOPS),
    "a stop with the event of its move": update(MOVES),
    "a stop that a leader with a slow clock dates": update(
        Operation(Kind.JUMP_CLOCK, 190, 210, "host1", "-3600 s"),
        dataclasses.replace(MOVES, at=194 - 3600),
    ),
    "a stop on a removed node": update(Event(199, "node host1", "was removed", "node removed")),
    "a stop by the node, with its event": lose_lease(restarted(2)),
    "a stop by the node, in `ps -a`": lose_lease(TaskRecord("billing.1@10", 1, "lease expired")),
    "a task that was removed while its node was away, and restarted there": [
        *lose_lease(restarted(2), TaskRecord("billing.1@10", 1, "node down", is_final=True)),
        *(*stop(222, "again"), *start(225, "billing.1", "host1")),
    ],
    "a stop for a failed health check": lose_lease(restarted(1, "task unhealthy")),
    "a power cut, which is no stop by dray": lose_lease(fault=fault(Kind.POWER_CUT, "host4")),
    "a starved singleton loses its lease": lose_lease(
        restarted(2), fault=fault(Kind.STARVE_CPU, "host4")
    ),
    "an old route until up returns": change_route(0, stale=[229.95]),
    "an old route after a failed up": change_route(1, stale=[231], may_fail=True),
    "an old route on a host that was away": [
        fault(Kind.BLIP, "host3"),
        *change_route(0, stale=[231, 270]),
        explain(250, "nginx", 2),
    ],
    "a newer route from the next up": [
        *change_route(0, stale=[]),
        Command(Kind.CHANGE_ROUTE, ["up"], 280, 290, 0, route="3"),
        RouteProbe(285, 285.1, "host1", "3"),
    ],
    "explain while a route spreads": [*change_route(0, stale=[225]), explain(231, "nginx", 2)],
    "an update by docker": [*ROLLOUT, docker(0)],
    "a rollback by docker during a fault": [BLIP, docker(0, "rollback completed")],
    "the singleton waits for its image": [*SLOW_PULL, *replace(235, "billing.1", gap_s=2)],
    "a store and an etcd server cannot write": [
        fault(Kind.FILL_DISK, "host3"),
        *(REDIS_ERROR, *REDIS_EXITS, status(210, healthy=2)),
    ],
    "a store refuses writes on a full disk": [fault(Kind.FILL_DISK, "host3"), REDIS_ERROR],
    "a starved server responds too late": [
        *(fault(Kind.STARVE_CPU, "host5"), TIMEOUT, ERROR_PAGE, status(210, ready=4)),
    ],
    "a rename with one server at a time": [
        *rename(gap_s=1),
        Report("explain", 191, 192, 1, "no such service", "db"),
    ],
    "a second database server is refused": [scale_database(1, "shop/pgdata has a server")],
    "an interrupted up that had not begun": [INTERRUPTED_UP, up(130, interrupted=229)],
    "an interrupted up that finishes": [INTERRUPTED_UP, *ROLLOUT],
    "an interrupted move that had not begun": interrupt("", "", "", **MOVED),
    "another operation after a move that had not begun": interrupt("verification", "", **MOVED),
    "an interrupted move that finishes": [*interrupt("", "move", "", "done", **MOVED), *MOVE],
    "an interrupted move that a fault ends": [*interrupt("move", "", **MOVED), LEADER_CHANGE],
    "an operation that ends during the recovery": [
        Poll(410, "cartdata", "move"),
        Poll(415, "cartdata", ""),
    ],
    "a daemon that has returned breaks the connections of a replaced task": [
        KILLED_BEFORE,
        WEB_BREAK,
        *replace(212, "web.1", gap_s=-30),
    ],
    "a service that was scaled to zero runs as it should": [
        Operation(Kind.RESTORE_VOLUME, 190, 240, stops=["redis"]),
        *replace(200, "redis.1", gap_s=30),
        Report("explain", 220, 221, 0, "shop/redis: scaled to zero\nit runs as it should", "redis"),
    ],
    "a killed fence that returns": [kill(Kind.KILL_FENCE)],
    "a writer that is fenced where dray was killed": [
        kill(Kind.KILL_DRAY),
        *replace(231, "cart.1", gap_s=3),
        ERROR_PAGE,
    ],
    "a failover loses what it states": fail_over(written_at=190, stated_s=15),
    "a rolling update": [*ROLLOUT, up(0)],
    "a start and a stop that waited in a hung engine": resume_engine(stop_after_s=0.1),
    "a write during a read": [Read(119.5, 121, "db", [[1, 19]])],
    "a singleton that stops first": [BLIP, *replace(200, "billing.1", gap_s=2)],
    "a blip at one end of a connection": [dataclasses.replace(BLIP, host="host5"), BREAK],
    "a request during a blip": [BLIP, ERROR_PAGE],
    "a volume move": [
        Operation(Kind.MOVE_VOLUME, 199, 220, stops=["db"]),
        *replace(200, "db.1", gap_s=15),
        BREAK,
        dataclasses.replace(ERROR_PAGE, needs=["db"]),
    ],
    "scaling down": [
        *start(150, "web.3", "host3"),
        Operation(Kind.SCALE, 199, 205, scales_to=2),
        *stop(200, "web.3@150"),
    ],
    "scaling down just after a power cut": scale_down_after_power_cut(199.7),
    "a successor is lost while connections drain": lose_successor(195),
    "a successor is lost while a hung engine delays the signal": [
        *lose_successor(180),
        Operation(Kind.HANG_ENGINE, 179, 199.8, "host1"),
    ],
    "reports that lag by less than 10 s": [*CRASH, ps(208), explain(208, "web", 2)],
    "a failed migration that changes nothing": [up(1, "bad-2", may_fail=True, is_blocked=True)],
    "a failure during a fault": [BLIP, up(4)],
    "a bad release that is rolled back": [
        *BAD_START,
        *stop(220, "web.1@200"),
        up(3, "bad-2", may_fail=True),
    ],
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_each_injected_violation_is_reported_under_its_own_rule(name: str) -> None:
    """Each broken promise is reported under its own rule, and under no other."""
    records, rule = VIOLATIONS[name]
    assert {violation.rule for violation in check([*sound_history(), *records])} == {rule}


@pytest.mark.parametrize("name", EXCUSED)
def test_behaviour_explained_by_a_fault_or_user_request_is_no_violation(name: str) -> None:
    """What a fault or a user's request explains is no violation."""
    assert check([*sound_history(), *EXCUSED[name]]) == []


@pytest.mark.parametrize(
    ("present", "set_aside", "is_reverted", "rules"),
    [
        ([21, 24], [21, 22, 23], True, set()),
        ([21, 22, 24], [21, 22, 23], True, set()),  # the snapshot is taken during the `up`
        ([21, 22, 23, 24], [], False, set()),
        ([24], [21, 22, 23], True, {"lost-write"}),
        ([21], [21, 22, 23], True, {"lost-write"}),
        ([21, 24], [21, 22], True, {"lost-write"}),
        ([21, 24], [], True, {"lost-write"}),
        ([21, 24], [], False, {"lost-write"}),
        ([21, 22, 23, 24], [], True, {"data-not-reverted"}),
    ],
)
def test_the_check_requires_a_data_revert_to_set_aside_exactly_the_later_writes(
    present, set_aside, is_reverted, rules
) -> None:
    """Earlier and later writes stay; those between go, and are in the volume that is kept."""
    before = [item for item in sound_history() if item != Read(410, 411, "cart", [[1, 20]])]
    records = revert_data(present=present, set_aside=set_aside, is_reverted=is_reverted)
    last = dataclasses.replace(records[-1], start=410, end=411)
    assert {violation.rule for violation in check([*before, *records, last])} == rules


def test_read_ledger_parses_the_redis_aof_and_skips_a_truncated_command(tmp_path: Path) -> None:
    """A command that the stop has cut off does not count."""
    command = b"*3\r\n$4\r\nSADD\r\n$6\r\nledger\r\n$2\r\n%d\r\n"
    (tmp_path / "appendonlydir").mkdir()
    log = command % 17 + command % 18 + (command % 19)[:-3]
    (tmp_path / "appendonlydir" / "appendonly.aof.1.incr.aof").write_bytes(log)
    assert read_ledger(tmp_path) == [17, 18]


@pytest.mark.parametrize(
    ("missing", "rule"),
    [
        *((kind, "vacuous") for kind in (Run, Write, Operation, Report, RouteProbe)),
        *((kind, "no-recovery") for kind in (Read, Started, Progress)),
    ],
)
def test_a_history_without_writes_operations_or_reads_fails_the_check(
    missing: type, rule: str
) -> None:
    """A run without writes, operations or observations does not pass."""
    records = [record for record in sound_history() if not isinstance(record, missing)]
    assert rule in {violation.rule for violation in check(records)}


def test_a_violation_during_overload_is_flagged_and_still_fails_the_run() -> None:
    """Repeats are counted, and a violation on an overloaded machine still fails the run."""
    again = dataclasses.replace(ERROR_PAGE, start=202, end=203)
    verdict = summarize([*sound_history(), Load(199, 9.0), ERROR_PAGE, again])
    (violation,) = verdict["violations"]
    assert (verdict["passed"], violation["overloaded"], violation["count"]) == (False, True, 2)


def test_saved_history_gives_the_same_verdict(tmp_path: Path) -> None:
    """A history survives its file, also when the last line is cut off."""
    records = [*sound_history(), *CRASH, ps(215), up(0), BREAK, *interrupt("move")]
    records += [*revert_data(present=[24], set_aside=[22]), *change_route(0, stale=(231,)), MOVES]
    recorder = history.Recorder(tmp_path / "history.jsonl")
    for record in records:
        recorder.add(record)
    with recorder.path.open("a") as file:
        file.write('{"type": "Wri')
    assert summarize(history.load(recorder.path)) == summarize(records)


def test_the_fault_plan_is_reproducible_and_includes_every_chosen_kind() -> None:
    """A seed gives the same steps again; all chosen kinds occur early, and no others."""

    def first_steps(seed, kinds):
        lanes = plan_lanes(seed, kinds).values()
        return [step for lane in lanes for step in itertools.islice(lane, 22)]

    assert first_steps(1, set(Kind)) == first_steps(1, set(Kind)) != first_steps(2, set(Kind))
    assert {step.kind for step in first_steps(1, set(Kind))} == set(Kind)
    assert {step.kind for step in first_steps(1, {Kind.BLIP})} == {Kind.BLIP}


def test_odd_and_even_seeds_start_with_disjoint_project_operations() -> None:
    """Ten minutes are too short for all operations on the project."""

    def first_kinds(seed):
        return {step.kind for step in itertools.islice(plan_lanes(seed, set(Kind))["project"], 8)}

    assert first_kinds(1).isdisjoint(first_kinds(2))


def test_the_ci_seed_injects_no_cpu_starvation_or_full_disk() -> None:
    """What a starved host or a full disk does depends on the machine's speed and memory."""
    options = dict(zip(SOAK_ARGUMENTS[::2], SOAK_ARGUMENTS[1::2], strict=True))
    seed, duration_s = int(options["--seed"]), 60 * float(options["--minutes"])
    assert list_reachable(seed, set(Kind), duration_s).isdisjoint({Kind.STARVE_CPU, Kind.FILL_DISK})
    assert Kind.FILL_DISK in list_reachable(seed + 1, set(Kind), duration_s)


@pytest.mark.parametrize("has_rival", [False, True])
def test_each_run_of_a_container_is_judged_by_itself(has_rival):
    """The poll notices the first exit only after the second start."""
    first = Started(10, "a", "host1", "db", 1, "task")
    records = [first, Exited(20, "a"), dataclasses.replace(first, at=20.1), Exited(20.2, "a", 19.9)]
    if has_rival:
        records += [Started(15, "b", "host2", "db", 1, "other"), Exited(16, "b", 15.9)]
    timeline = Timeline(records)
    assert [run.exited for run in timeline.containers[:2]] == [20, math.inf]
    assert [found.rule for found in check_singleton(timeline, None)] == ["two-writers"] * has_rival


@pytest.mark.parametrize(
    ("old_runs", "is_violation"),
    [
        pytest.param([(10, 19)], False, id="stop-first"),
        pytest.param([(10, 21)], True, id="start-first"),
        pytest.param([(10, 19), (20.5, 21)], False, id="docker start, undone at once"),
        pytest.param([(10, 19), (20.5, 30)], True, id="docker start, not undone"),
        pytest.param([(10, 15), (15.1, 30)], True, id="docker restart, taken back"),
    ],
)
def test_a_second_writer_of_the_share_is_found(old_runs, is_violation):
    """Its successor starts on another host at 20 s."""
    records = [
        Operation(Kind.DISTURB_DEPLOY, 14, 40, "host1"),
        Started(20, "new", "host2", JOURNAL, 1, "successor"),
    ]
    for start, end in old_runs:
        records += [
            Started(start, "old", "host1", JOURNAL, 1, "task"),
            Exited(end, "old", end - 0.1),
        ]
    rules = [found.rule for found in check_singleton(Timeline(records), None)]
    assert rules == ["two-writers"] * is_violation


def test_an_exit_recorded_before_a_later_container_start_is_no_violation():
    """The kernel listed it before the cut, but the engine's start event is the later one."""
    assert check([*sound_history(), Exited(5, "web.1@10", 4.9)]) == []


@pytest.mark.parametrize(
    ("affected", "down", "more", "verdicts"),
    [
        (["db"], ["db"], [], ["true"]),
        ([], [], [], ["missed"]),
        (["db"], [], [], ["missed"]),
        (["db"], [], start(210, "db.1", "host1"), ["true"]),
        (["db"], ["db"], start(210, "db.1", "host1"), ["false alarm"]),
        (["db"], [], [Operation(Kind.BLIP, 205, 220, "host1")], []),
        ([], [], [Operation(Kind.BLIP, 190, 195, "host1")], []),
    ],
)
def test_outage_predictions_are_rated_true_or_missed_unless_another_fault_overlaps(
    affected, down, more, verdicts
):
    """The database's host is off for a minute."""
    said = Prediction(199, 200, "host5", True, affected, down)
    cut = Operation(Kind.POWER_CUT, 200, 260, "host5")
    timeline = Timeline([*start(50, "db.1", "host5"), said, cut, *more])
    assert [row[-1] for row in judge_predictions(timeline)] == verdicts
