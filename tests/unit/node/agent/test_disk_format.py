"""Files of the data folder are read back unchanged, and malformed ones are refused."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.errors import DrayError, FailedPrecondition
from dray.model import (
    Assignment,
    AttemptState,
    ClusterRecord,
    EnvVar,
    Epoch,
    GossipKey,
    Health,
    NodeRecord,
    ProjectParts,
    SlotKey,
    StoreRevision,
)
from dray.names import id_text
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.core.stop_gate import StopCause
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.disk.disk_format import (
    pack_assignment,
    pack_config,
    pack_task,
    pack_tasks,
    unpack_assignment,
    unpack_config,
    unpack_identity,
    unpack_tasks,
)
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.system.files import read_file
from dray.utils.atomic_files import write_file
from tests.support.clusters.node_agent import CLUSTER, NODE, a_task, an_entry, task_id


def config() -> NodeConfig:
    """Return what a leader says of a node."""
    return NodeConfig(
        ClusterRecord(CLUSTER),
        NodeRecord(NODE, CLUSTER, "n1", "10.192.0.0/23"),
        (GossipKey(1, b"k" * 32, primary=True),),
        (HostPort("10.0.0.2", 7401),),
        (HostPort("10.0.0.1", 7400),),
        (NODE,),
    )


def test_config_assignment_and_tasks_round_trip() -> None:
    """Configuration, assignment and tasks come back as they were."""
    assert unpack_config(pack_config(config())) == config()
    assignment = Assignment(
        CLUSTER, NODE, Epoch(1, 2), StoreRevision(3), (a_task(1),), (an_entry(),)
    )
    assigned = AssignedTasks(
        assignment, {"shop": ProjectParts("shop", creatable_volumes=("shop_data",))}
    )
    assert unpack_assignment(pack_assignment(assigned)) == assigned
    state = TaskState(
        task_id(1),
        SlotKey("shop", "web", 1),
        is_wanted=False,
        attempt=4,
        state=AttemptState.STOPPING,
        stop_cause=StopCause.UNHEALTHY,
        health=Health.UNHEALTHY,
        container_id="c",
        exit_code=None,
        reason="its health check failed",
        ends_unix_s=(1.0, 2.5),
        failures=2,
        remark="this machine does not support cpuset",
    )
    found = unpack_tasks(pack_tasks([pack_task(state)], [state.task_id], "boot"))
    assert (found.states, found.orphans, found.boot_id) == ((state,), (state.task_id,), "boot")


@pytest.mark.parametrize("cause", [StopCause.IDLE, StopCause.NAMESPACE])
def test_a_stop_keeps_its_cause_through_a_restart_of_the_daemon(cause: StopCause) -> None:
    """An idle task is then scaled to zero, and not started again as after a reboot."""
    slot = SlotKey("shop", "web", 1)
    state = TaskState(task_id(1), slot, state=AttemptState.STOPPING, stop_cause=cause)
    assert unpack_tasks(pack_tasks([pack_task(state)], [], "boot")).states == (state,)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"nonsense",
        b"[]",
        b'{"format":2}',
        b'{"format":1}',
        b'{"format":1,"node_id":1,"life":"x","cluster_id":null,"epoch":null}',
    ],
)
def test_a_damaged_or_newer_file_is_refused_with_a_hint(data: bytes) -> None:
    """A broken file, or a newer version's, is never guessed at."""
    for unpack in (unpack_identity, unpack_config, unpack_assignment, unpack_tasks):
        with pytest.raises(FailedPrecondition) as caught:
            unpack(data)
        assert caught.value.hint


def test_a_file_is_replaced_atomically_and_kept_private(tmp_path: Path) -> None:
    """What a killed writer left beside it does not matter."""
    path = tmp_path / "keys"
    assert read_file(path) is None
    (tmp_path / ".keys.new").write_bytes(b"torn")
    write_file(path, b"one")
    write_file(path, b"two")
    assert read_file(path) == b"two"
    assert path.stat().st_mode & 0o777 == 0o600
    assert sorted(each.name for each in tmp_path.iterdir()) == ["keys"]


def test_a_failed_write_raises_a_retryable_error_and_leaves_no_temporary_file(
    tmp_path: Path,
) -> None:
    """What is half written would take the space that a full disk lacks."""
    path = tmp_path / "keys"
    path.mkdir()
    with pytest.raises(DrayError) as caught:
        write_file(path, b"one")
    assert caught.value.retryable
    assert [each.name for each in tmp_path.iterdir()] == ["keys"]


def test_a_20_mb_assignment_round_trips_through_the_disk(tmp_path: Path) -> None:
    """What a node of large services writes down does not keep its next daemon from starting."""
    entries = tuple(
        an_entry(f"s{number}", environment=(EnvVar("LARGE", "x" * 100_000),))
        for number in range(200)
    )
    assignment = Assignment(CLUSTER, NODE, Epoch(1, 2), StoreRevision(3), (), entries)
    disk = DataDirectory(tmp_path)
    disk.write_assignment(AssignedTasks(assignment, {}))
    assert disk.read_assignment() == AssignedTasks(assignment, {})


def test_each_start_keeps_the_node_id_and_raises_the_boot_number(tmp_path: Path) -> None:
    """The life grows also when the clock was set back, and nobody else may use the folder."""
    first = DataDirectory(tmp_path / "node")
    identity = first.open(lambda: id_text(b"x" * 16), 1_000.5)
    assert (identity.life, identity.cluster_id) == (1_000, None)
    with pytest.raises(FailedPrecondition, match="another node daemon uses"):
        DataDirectory(tmp_path / "node").open(lambda: id_text(b"y" * 16), 2_000.0)
    first.write_identity(dataclasses.replace(identity, cluster_id=CLUSTER, epoch=Epoch(1, 9)))
    first.close()
    second = DataDirectory(tmp_path / "node")
    again = second.open(lambda: id_text(b"y" * 16), 10.0)
    second.close()
    assert (again.node_id, again.life) == (identity.node_id, 1_001)
    assert (again.cluster_id, again.epoch) == (CLUSTER, Epoch(1, 9))


def test_stored_state_is_absent_until_written_then_read_back(tmp_path: Path) -> None:
    """Nothing is there before it is written."""
    disk = DataDirectory(tmp_path)
    network = NetworkConfig(
        NODE, "10.0.0.1", "10.192.0.0/23", "10.192.0.0/11", "10.224.0.0/16",
        peers=(NetworkPeer(NODE, "10.0.0.2", "10.192.2.0/23"),),
    )  # fmt: skip
    assert (disk.read_config(), disk.read_assignment(), disk.read_network()) == (None, None, None)
    assert disk.read_tasks().states == ()
    disk.write_config(config())
    disk.write_network(network)
    assert disk.read_config() == config()
    assert disk.read_network() == network


def test_a_damaged_identity_is_recovered_from_the_configuration(tmp_path: Path) -> None:
    """A new one would make the machine another node; without a configuration nobody can tell."""
    disk = DataDirectory(tmp_path)
    disk.open(lambda: "another", 1.0)
    disk.write_config(config())
    disk.close()
    (tmp_path / "identity.json").write_bytes(b"{")
    found = disk.open(lambda: "another", 2.0)
    record = config().record
    assert (found.node_id, found.cluster_id) == (record.node_id, record.cluster_id)
    disk.close()
    (tmp_path / "identity.json").write_bytes(b"{")
    (tmp_path / "config.json").write_bytes(b"{")
    with pytest.raises(FailedPrecondition, match="identity on the disk cannot be read"):
        disk.open(lambda: "another", 3.0)
