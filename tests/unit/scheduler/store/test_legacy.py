"""Records that earlier commits have stored are read in today's form."""

from dataclasses import replace

import pytest

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.replication import WriteLease
from dray.convert import from_bytes, to_bytes
from dray.model import (
    ConfigSpec,
    ContainerSpec,
    ContentKind,
    ContentRef,
    FileMount,
    ImageOptions,
    Mount,
    MountKind,
    ProjectSpec,
)
from dray.scheduler.features.volumes.core.leases import with_acquired, with_witnesses
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import drain_key
from dray.scheduler.store.core.records import (
    ApplyUndo,
    CanaryVerdict,
    ContentRecord,
    ProjectRecord,
    ServiceUndo,
    VolumePin,
)
from dray.scheduler.store.core.revisions import build_store_key
from dray.scheduler.store.core.tables import decode_change
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    VolumeOperation,
    VolumeReplication,
    is_armed,
)
from dray.scheduler.store.interface import Change, Item
from dray.scheduler.store.v1 import records_pb2
from dray.views import RunHistory
from tests.support.builders import a_key, a_record, a_service, a_snapshot, node_id

MARKER = WriteLease(bytes(32))
SHORT = WriteLease(b"s" * 32, (node_id(2), node_id(3)), is_acquired=True)
EXTENDED = WriteLease(b"e" * 32, SHORT.witnesses, extension_s=16.0)
OLD, NEW = (ContentRef(ContentKind.CONFIG, "conf", "shop_conf", b * 32, 3) for b in (b"o", b"n"))
GONE = replace(OLD, digest=b"", size_bytes=0)


def build_pin(*leases):
    """Return the pin of a replicated volume with these leases."""
    state = VolumeReplication(is_pooled=True, leases=leases)
    return VolumePin("shop", "data", node_id(1), replication=state)


def read_pin(stored):
    """Return the pin in stored bytes."""
    return decode_as(Item("pin", stored, 1, 1), VolumePin)


def test_the_marker_before_an_extended_lease_is_dropped_and_not_written_again():
    """The extension itself says how long a failover has to wait."""
    pin = read_pin(to_bytes(build_pin(MARKER, SHORT, EXTENDED)))
    assert pin == build_pin(SHORT, EXTENDED) == from_bytes(encode(pin), VolumePin)
    assert is_armed(pin.replication.leases)


@pytest.mark.parametrize("stored", [(MARKER, SHORT), (MARKER, MARKER, SHORT, EXTENDED)])
def test_a_marker_whose_extension_is_lost_blocks_a_failover_until_the_node_confirms_a_lease(stored):
    """Also once an extended lease was appended, and the pin was stored and read again."""
    leases = read_pin(to_bytes(build_pin(*stored))).replication.leases
    assert not is_armed(leases)
    longer = with_witnesses(leases, SHORT.witnesses, b"n" * 32, 5.0)
    assert MARKER not in longer  # 904913595 would drop it
    leases = read_pin(encode(build_pin(*longer))).replication.leases
    assert not is_armed(leases)
    assert is_armed(with_acquired(leases, {leases[-1].lease_id}))


@pytest.mark.parametrize(
    "operation", [None, VolumeOperation("1", "move", "stopping its services", is_holding=True)]
)
def test_only_an_operation_holds_a_volume(operation):
    """A hold without one was left by an interrupted leader, and nothing would end it."""
    pin = replace(build_pin(), operation=operation)
    message = records_pb2.VolumePin.FromString(encode(pin))
    message.replication.MergeFromString(b"\x28\x01")  # field 5, the former `is_held`
    read = read_pin(message.SerializeToString())
    assert (read, read.is_held) == (pin, operation is not None)


@pytest.mark.parametrize(
    ("stored", "slots"), [(node_id(1), ""), ("shop/web/1 shop/db/1", "shop/web/1 shop/db/1")]
)
def test_a_drain_that_has_stored_its_nodes_id_lists_no_slots(stored, slots):
    """Its key still gives it its turn."""
    key = drain_key(node_id(1))
    assert decode_change(Change(key, Item(key, stored.encode(), 1, 1))).value == slots


def build_service(*targets):
    """Return a service that mounts a config at each target, and a tmpfs at /site."""
    configs = tuple(FileMount(target.rpartition("/")[2], target) for target in targets)
    mounts = (Mount(kind=MountKind.TMPFS, source="", target="/site"),)
    return a_service(container=ContainerSpec(ImageOptions("web:1"), configs=configs, mounts=mounts))


@pytest.mark.parametrize(
    ("named", "undo", "stored", "expected"),
    [
        ((), ApplyUndo(ProjectSpec("shop"), (ServiceUndo("web", 1),), (OLD,)), (), OLD),
        ((), None, (), GONE),
        ((OLD,), None, (OLD,), OLD),
        ((OLD,), None, (), GONE),
    ],
    ids=["in the undo record", "overwritten", "named", "named, but deleted"],
)
def test_the_files_of_a_revision_follow_from_its_project(named, undo, stored, expected):
    """The newest revision has the project's content, and an earlier one never gets that."""
    first = replace(a_record(build_service("/conf")), files=named)
    second = replace(first, revision=2, files=(), changed_contents=("configs.conf.content",))
    snapshot = replace(
        a_snapshot([second]),
        revisions={(a_key(), 1): first},
        projects={"shop": ProjectRecord(ProjectSpec("shop"), (NEW,), undo=undo)},
        contents={build_store_key("shop", ref): ref for ref in stored},
    )
    assert legacy.list_revision_files(snapshot, first) == (expected,)
    assert legacy.list_revision_files(snapshot, second) == (NEW,)


def test_deployed_litter_stays_until_another_file_changes():
    """A client that no longer sends it replaces no task."""
    configs = (ConfigSpec(".DS_Store", "shop_litter"), ConfigSpec("conf", "shop_conf"))
    deployed = ProjectSpec(
        "shop", (build_service("/site/.DS_Store", "/site/conf"),), configs=configs
    )
    sent = ProjectSpec("shop", (build_service("/site/conf"),), configs=configs[1:])
    record, before = ProjectRecord(deployed, (OLD,)), {"web": a_record(deployed.services[0])}
    assert legacy.keep_deployed_litter(record, before, sent, [OLD]) == deployed
    assert legacy.keep_deployed_litter(record, before, sent, [NEW]) == sent


def test_only_a_secret_without_a_history_has_unrecorded_values():
    """They are its other stored values, in its own project."""
    old, new = (replace(ref, kind=ContentKind.SECRET) for ref in (OLD, NEW))
    stored = [("shop", old), ("shop", new), ("shop", OLD), ("shop2", old)]
    snapshot = replace(a_snapshot(), contents={build_store_key(*item): item[1] for item in stored})

    def list_keys(current):
        known = {(new.kind, new.key): current, (NEW.kind, NEW.key): ContentRecord(NEW)}
        return [key for key, _ in legacy.list_unrecorded_secret_values(snapshot, "shop", known)]

    assert list_keys(ContentRecord(new)) == [build_store_key("shop", old)]
    assert list_keys(ContentRecord(new, history=b"recorded")) == []


def test_a_canarys_wall_times_in_the_future_count_from_now():
    """Past and unset times stay."""
    future = CanaryVerdict(1, 10, 900.0, 900.0, closed_since_unix_s=900.0)
    expected = CanaryVerdict(1, 10, 100.0, 100.0, closed_since_unix_s=100.0)
    assert legacy.clamp_canary_times(future, 100.0) == expected
    past = CanaryVerdict(1, 10, 50.0, 60.0)
    assert legacy.clamp_canary_times(past, 100.0) == past


@pytest.mark.parametrize(
    ("stored_id", "verified_unix_s", "expected"),
    [("", 25.0, "20"), ("", 5.0, ""), ("", 0.0, ""), ("10", 25.0, "10")],
)
def test_a_verification_without_a_backups_id_is_of_the_newest_backup_before_it(
    stored_id, verified_unix_s, expected
):
    """A stored id counts, whatever the time."""
    backups = [StoredSnapshot(str(unix_s), unix_s) for unix_s in (30, 20, 10)]
    history = RunHistory(succeeded_unix_s=verified_unix_s)
    status = BackupStatus("shop", "data", "", verifications=history, verified_backup_id=stored_id)
    assert legacy.find_verified_backup_id(status, backups) == expected
