"""The steps of operations on volumes: their order, their conflicts, and what happens next."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from dray.errors import DrayError, ErrorCode, FailedPrecondition, NotFound, Unavailable
from dray.scheduler.features.volumes.core import operations
from dray.scheduler.features.volumes.core.operations import (
    Abort,
    Facts,
    GoBack,
    Kind,
    Run,
    Step,
    VolumeBusy,
    Wait,
)
from dray.scheduler.store.core.volume_records import (
    OperationError,
    VolumeOperation,
    VolumeReplication,
)
from tests.unit.scheduler.features.volumes.builders import N2
from tests.unit.scheduler.features.volumes.operation_builders import (
    DATA,
    PLAIN,
    POOLED,
    SHOP,
    WAL,
    at,
    running,
    store,
)

CLEANUPS = [
    (Kind.TRANSFER, Step.REMOVE_SOURCE),
    (Kind.TRANSFER, Step.REMOVE_COPY),
    (Kind.FORK, Step.REMOVE_SNAPSHOT),
    (Kind.CONVERT, Step.RECORD_PLACES),
]
MAIN_STEPS = [(k, s) for k in Kind for s in operations.STEPS[k] if (k, s) not in CLEANUPS]


def begin(snapshot, kind, keys=(DATA,), **fields):
    """Return the operations that a new one stores, by volume."""
    pins = operations.begin(snapshot, keys, VolumeOperation("new", kind, **fields))
    return {pin.volume: pin.operation for pin in pins}


# ---- the record


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Kind.MOVE, "pull_images catch_up STOP SEND_LAST PROMOTE"),
        (Kind.TRANSFER, "check_target STOP COPY COMPARE remove_source"),
        (Kind.CONVERT, "prepare STOP CONVERT"),
        (Kind.FAILOVER, "take_over"),
        (Kind.RECOVER, "take_over"),
        (Kind.REVERT, "STOP ROLL_BACK"),
        (Kind.RESTORE, "STOP SAVE_OLD RESTORE"),
        (Kind.UPLOAD, "STOP RECEIVE"),
        (Kind.FORK, "STOP SNAPSHOT CLONE remove_snapshot"),
        (Kind.BACKUP, "back_up"),
        (Kind.VERIFY, "verify"),
    ],
)
def test_each_operation_has_the_expected_steps_and_volume_holds(kind, expected):
    """Steps in capitals hold the volume; nothing is removed before it was compared or saved."""
    operation, seen = begin(SHOP, kind)["shop_data"], []
    for _ in expected.split():
        name = Step(operation.step).name
        seen.append(name if operation.is_holding else name.lower())
        operation = operations.advance(operation)
    assert " ".join(seen) == expected
    assert operation == VolumeOperation("new", kind, has_held="STOP" in expected)


def test_advancing_a_step_resets_the_resume_count_and_problem():
    """Leader changes and waits count per step."""
    operation = operations.advance(at(Kind.MOVE, resumptions=2, problem="slow"))
    assert (operation.resumptions, operation.problem) == (0, "")


@pytest.mark.parametrize(("kind", "step"), MAIN_STEPS)
def test_an_abort_releases_the_volume_and_selects_the_cleanup_step(kind, step):
    """The source of a move is never what is removed."""
    undo = {
        Step.COPY: Step.REMOVE_COPY,
        Step.COMPARE: Step.REMOVE_COPY,
        Step.SNAPSHOT: Step.REMOVE_SNAPSHOT,
        Step.CLONE: Step.REMOVE_SNAPSHOT,
        Step.CONVERT: Step.RECORD_PLACES,
    }
    failed = operations.abort(at(kind, step), NotFound("gone", hint="look"))
    assert (failed.step, failed.is_holding) == (undo.get(step, ""), False)
    assert failed.error == OperationError(ErrorCode.NOT_FOUND.value, "gone", "look")


@pytest.mark.parametrize("error", [None, OperationError(9, "first")])
@pytest.mark.parametrize(("kind", "step"), CLEANUPS)
def test_a_cleanup_comes_last_and_does_not_change_the_outcome(kind, step, error):
    """If it fails, that is noted as a leftover."""
    operation = at(kind, step, error=error)
    assert operations.advance(operation) == at(kind, "", error=error)
    failed = operations.abort(operation, Unavailable("no disk"))
    assert failed == at(kind, "", error=error, problem=f"{step} failed: no disk")


def test_a_stored_errors_message_and_hint_are_truncated_to_1000_characters():
    """It is part of a pin."""
    error = operations.abort(at(Kind.MOVE), DrayError("m" * 5_000, hint="h" * 5_000)).error
    assert (len(error.message), len(error.hint)) == (1_000, 1_000)


def test_a_stored_error_is_raised_as_not_retryable():
    """A client that retried the request would only get the same record."""
    operations.raise_if_failed(at(Kind.MOVE, ""))
    with pytest.raises(DrayError) as caught:
        operations.raise_if_failed(operations.abort(at(Kind.MOVE), Unavailable("down", hint="ls")))
    error = caught.value
    assert (error.code, error.retryable) == (ErrorCode.UNAVAILABLE, False)
    assert (error.message, error.hint) == ("down", "ls")


def test_an_operations_description_has_its_kind_step_and_wait_reason():
    """Both kinds of move have one name."""
    assert operations.describe(at(Kind.TRANSFER, Step.COPY)) == "move: copying"
    waiting = at(Kind.RESTORE, Step.RESTORE, problem="n1 is down")
    assert operations.describe(waiting) == "restore: restoring (n1 is down)"


def test_find_pins_returns_only_the_pins_of_the_running_operation_sorted():
    """Its pins come in the order of their keys."""
    names = ("c", "a", "b", "ended", "other", "idle")
    records = (*[at(Kind.BACKUP)] * 3, at(Kind.BACKUP, ""), at(Kind.BACKUP, operation_id="x"), None)
    pins = (replace(PLAIN, volume=n, operation=o) for n, o in zip(names, records, strict=True))
    assert [pin.volume for pin in operations.find_pins(store(*pins), "old")] == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("pin", "operation", "state"),
    [
        (POOLED, at(Kind.CONVERT, Step.STOP), VolumeReplication(is_pooled=True)),
        (PLAIN, at(Kind.CONVERT, Step.STOP), VolumeReplication()),
        (PLAIN, at(Kind.RESTORE), None),
        (PLAIN, at(Kind.REVERT, ""), None),
        (replace(PLAIN, replication=VolumeReplication()), at(Kind.RESTORE), VolumeReplication()),
    ],
)
def test_only_a_conversion_gives_a_plain_volume_a_replication_state(pin, operation, state):
    """An existing state stays as it is."""
    assert running(operation, pin) == replace(pin, operation=operation, replication=state)


@pytest.mark.parametrize(
    ("operation", "is_reverting"),
    [(at(Kind.REVERT), True), (at(Kind.BACKUP, ""), True), (at(Kind.REVERT, ""), False)],
)
def test_reverting_to_is_cleared_only_when_the_revert_operation_ends(operation, is_reverting):
    """Until then no task may start on the newer data."""
    pin = replace(POOLED, replication=VolumeReplication(is_pooled=True, reverting_to="s"))
    after = running(operation, pin).replication
    assert after == replace(pin.replication, reverting_to="s" if is_reverting else "")


# ---- conflicts

INTERRUPTIONS = {
    (Kind.FAILOVER, Kind.BACKUP),
    (Kind.FAILOVER, Kind.VERIFY),
    (Kind.RECOVER, Kind.BACKUP),
    (Kind.RECOVER, Kind.VERIFY),
    (Kind.RECOVER, Kind.FAILOVER),
    (Kind.RESTORE, Kind.FAILOVER),
    (Kind.FORK, Kind.FAILOVER),
}


@pytest.mark.parametrize("is_new_automatic", [False, True])
@pytest.mark.parametrize("is_old_automatic", [False, True])
def test_a_second_operation_is_refused_unless_it_may_interrupt_the_first(
    is_old_automatic, is_new_automatic
):
    """Only a way out of a lost node interrupts another, and any user a scheduled reader."""
    started = set()
    for new, old in itertools.product(Kind, Kind):
        snapshot = store(running(at(old, is_automatic=is_old_automatic)))
        try:
            begin(snapshot, new, is_automatic=is_new_automatic)
        except VolumeBusy:
            continue
        started.add((new, old))
    scheduled = (Kind.BACKUP, Kind.VERIFY) if is_old_automatic and not is_new_automatic else ()
    assert started == INTERRUPTIONS | set(itertools.product(Kind, scheduled))


def test_a_finished_operation_does_not_block_a_new_one():
    """Its record is replaced."""
    assert begin(store(running(at(Kind.MOVE, ""))), Kind.FORK)["shop_data"].operation_id == "new"


def test_a_busy_volume_error_names_the_operation_and_the_cancel_command():
    """One busy volume refuses the whole group."""
    snapshot = store(POOLED, running(at(Kind.MOVE, Step.STOP), SHOP.volume_pins[WAL]))
    with pytest.raises(VolumeBusy, match="shop/wal is busy: move: stopping its") as caught:
        begin(snapshot, Kind.BACKUP, [DATA, WAL])
    assert "`dray volume cancel shop/wal`" in caught.value.hint


@pytest.mark.parametrize("keys", [[DATA], [WAL], [DATA, WAL], [WAL, DATA]])
def test_an_interrupted_operation_ends_on_all_of_its_volumes(keys):
    """It fails there, and the new one starts on its own."""
    snapshot = store(*(running(at(Kind.BACKUP), pin) for pin in SHOP.volume_pins.values()))
    stored = begin(snapshot, Kind.FAILOVER, keys)
    error = OperationError(ErrorCode.ABORTED.value, "the backup was interrupted by a failover")
    new, ended = at(Kind.FAILOVER, operation_id="new"), at(Kind.BACKUP, "", error=error)
    assert stored == {key.volume: new if key in keys else ended for key in (DATA, WAL)}


def test_a_legacy_revert_hold_blocks_every_operation_but_a_revert():
    """The revert that such a leader has stored gets its operation this way."""
    snapshot = store(replace(POOLED, replication=VolumeReplication(True, reverting_to="s")))
    assert begin(snapshot, Kind.REVERT)["shop_data"].step == Step.STOP
    for kind in set(Kind) - {Kind.REVERT}:
        with pytest.raises(VolumeBusy, match="shop/data is busy"):
            begin(snapshot, kind)


def test_restoring_a_volume_without_a_pin_creates_a_held_placeholder_pin():
    """Its placeholder claims no data."""
    (pin,) = operations.begin(store(), [DATA], VolumeOperation("new", Kind.RESTORE, node_id=N2))
    assert (pin.project, pin.volume, pin.node_id) == ("shop", "shop_data", N2)
    assert (pin.is_held, pin.is_removed, pin.is_made) == (True, True, False)
    assert operations.is_placeholder(pin)
    assert not operations.is_placeholder(PLAIN)


def test_pin_edits_are_refused_during_operations_except_backup_verify_and_failover():
    """A backup or a failover that waits does not keep a user from giving the volume up."""
    harmless = (Kind.BACKUP, Kind.VERIFY, Kind.FAILOVER)
    for pin in (None, POOLED, running(at(Kind.MOVE, "")), *(running(at(k)) for k in harmless)):
        operations.check_editable(SHOP, pin)
    held = replace(POOLED, replication=VolumeReplication(is_pooled=True, reverting_to="s"))
    for pin in (held, *(running(at(kind)) for kind in Kind if kind not in harmless)):
        with pytest.raises(VolumeBusy, match="shop/data is busy"):
            operations.check_editable(SHOP, pin)


# ---- the next step


def decide(operation, **facts):
    """Return the decision; an abort as its code and its message."""
    decision = operations.choose_next_step(operation, Facts(**facts))
    if isinstance(decision, Abort):
        return f"{decision.error.code.name}: {decision.error}"
    return decision


@pytest.mark.parametrize(("kind", "step"), MAIN_STEPS + CLEANUPS)
def test_every_step_runs_unless_cancelled_or_obsolete(kind, step):
    """However long it has taken; a user can cancel all but a cleanup."""
    assert decide(at(kind, step), elapsed_s=1e6) == Run()
    name = "move" if kind == Kind.TRANSFER else kind
    expected = Run() if (kind, step) in CLEANUPS else f"ABORTED: the {name} was cancelled"
    assert decide(at(kind, step, is_cancelled=True)) == expected
    assert decide(at(kind, step), obsolete="it is gone") == "FAILED_PRECONDITION: it is gone"


@pytest.mark.parametrize(("kind", "step"), [("merge", Step.STOP), (Kind.MOVE, "merging")])
def test_an_unknown_operation_kind_or_step_waits_until_it_is_cancelled(kind, step):
    """Only a user ends it."""
    assert "later release" in decide(at(kind, step), obsolete="it is gone").reason
    assert decide(at(kind, step, is_cancelled=True)).startswith("ABORTED")


@pytest.mark.parametrize(
    ("kind", "step"),
    [(k, s) for k, s in MAIN_STEPS if at(k, s).is_holding and k != Kind.REVERT and s != Step.STOP],
)
def test_a_task_starting_on_a_held_volume_aborts_the_operation(kind, step):
    """What it writes would be lost with the old copy."""
    assert decide(at(kind, step), user="shop/db", stop_timeout_s=60.0) == (
        "FAILED_PRECONDITION: shop/db has started on the volume meanwhile"
    )


STOPPING = {"user": "db", "stop_timeout_s": 80.0}
SILENT = "n1 does not respond"


@pytest.mark.parametrize(
    ("operation", "facts", "expected"),
    [
        (at(Kind.MOVE), {"user": "db"}, Run()),
        (at(Kind.MOVE), {"lost_node": "n1"}, "UNAVAILABLE: n1 is down (see `dray node ls`)"),
        (at(Kind.MOVE), {"absent_node": "n1", "elapsed_s": 59.9}, Wait(SILENT)),
        (
            at(Kind.MOVE),
            {"absent_node": "n1", "elapsed_s": 60.0},
            f"UNAVAILABLE: {SILENT} (see `dray node ls`)",
        ),
        (at(Kind.FORK), {**STOPPING, "elapsed_s": 79.9}, Wait("db has not stopped")),
        (at(Kind.FORK), {**STOPPING, "elapsed_s": 80.0}, "DEADLINE_EXCEEDED: db has not stopped"),
        (at(Kind.MOVE, resumptions=9), {}, Run()),
        (at(Kind.FORK, resumptions=3), {}, Run()),
        (at(Kind.FORK, resumptions=4), {}, "UNAVAILABLE: the leader changed 4 times meanwhile"),
    ],
)
def test_waits_for_a_node_or_for_tasks_to_stop_time_out(operation, facts, expected):
    """It waits for a daemon to restart and for tasks to stop, and then gives up."""
    assert decide(operation, **facts) == expected


@pytest.mark.parametrize(
    ("step", "facts", "expected"),
    [
        (Step.STOP, {}, Run()),
        (Step.STOP, {"user": "db"}, Wait("db has not stopped")),
        (Step.ROLL_BACK, {"user": "db"}, GoBack(Step.STOP)),
        (Step.ROLL_BACK, {"missing": "no volume"}, Wait("no volume")),
        (Step.ROLL_BACK, {"lost_node": "n1"}, Wait("n1 is down")),
        (Step.ROLL_BACK, {"absent_node": "n1"}, Wait(SILENT)),
    ],
)
def test_a_revert_waits_or_goes_back_a_step_but_never_times_out(step, facts, expected):
    """The reverted services must not start on the newer data."""
    assert decide(at(Kind.REVERT, step, resumptions=9), elapsed_s=1e6, **facts) == expected


@pytest.mark.parametrize("kind", [Kind.BACKUP, Kind.VERIFY])
@pytest.mark.parametrize(
    ("resumptions", "facts", "expected"),
    [
        (1, {"absent_node": "n1", "elapsed_s": 59.9}, Wait(SILENT)),
        (1, {"absent_node": "n1", "elapsed_s": 60.0}, Run()),
        (0, {"absent_node": "n1"}, Run()),
        (1, {"lost_node": "n1"}, Run()),
    ],
)
def test_only_a_resumed_backup_waits_up_to_a_minute_for_its_absent_node(
    kind, resumptions, facts, expected
):
    """Otherwise it runs, so that its failure is recorded in its history."""
    assert decide(at(kind, resumptions=resumptions), **facts) == expected


PASSING, LASTING = Unavailable("restarting"), FailedPrecondition("no space")


@pytest.mark.parametrize(
    ("operation", "error", "early_s", "late_s"),
    [
        (at(Kind.MOVE), PASSING, 0.3, None),
        (at(Kind.MOVE), LASTING, None, None),
        (at(Kind.MOVE, resumptions=1), LASTING, 5.0, None),
        (at(Kind.RECOVER), PASSING, 0.3, None),
        (at(Kind.BACKUP), PASSING, None, None),
        (at(Kind.BACKUP, resumptions=1), PASSING, 5.0, None),
        (at(Kind.REVERT), PASSING, 0.3, 5.0),
        (at(Kind.REVERT), LASTING, 5.0, 5.0),
        (at(Kind.FAILOVER), PASSING, 0.3, 5.0),
        (at(Kind.FAILOVER), LASTING, 5.0, 5.0),
    ],
)
def test_a_failed_step_is_retried_for_30_seconds(operation, error, early_s, late_s):
    """A revert and a failover are retried for ever, and a backup by its schedule."""
    delays_s = [operations.choose_retry_delay_s(operation, error, s) for s in (29.9, 30.0)]
    assert delays_s == [early_s, late_s]
