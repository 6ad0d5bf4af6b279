"""What earlier releases have left on a node is read in today's form."""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from dray.convert.codec import to_bytes
from dray.host.layout import HostLayout
from dray.host.supervision.services import SystemdServiceManager
from dray.model import AttemptState, ClusterRecord, NodeRecord, SlotKey
from dray.node import older_data
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.core.port_check import PortCheck, PortStatus
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.disk_format import (
    pack_config,
    unpack_config,
    unpack_network,
    unpack_tasks,
)
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.runtime.interface import LogChunk, LogStream
from dray.node.volumes.pool.host_records import HostPathRecord, locate_record, remove_record
from dray.views import LogLine, LogLines
from dray.views import LogStream as LineStream
from tests.support.clusters.node_agent import CLUSTER, NODE, task_id

SLOT = SlotKey("shop", "web", 1)
FIRST_TASK = {
    "task_id": task_id(1), "slot": ["shop", "web", 1], "attempt": 3, "state": "RUNNING",
    "stop_cause": None, "health": "NONE", "ends_unix_s": [], "is_timed": False, "is_wanted": True,
    "container_id": "c", "address": "", "address6": "", "exit_code": None, "reason": "",
    "since_unix_s": 0.0, "started_unix_s": 0.0, "image_digest": "", "failures": 0,
    "next_attempt_unix_s": 0.0,
}  # fmt: skip


def encode(**fields):
    """Return a file with these fields."""
    return json.dumps({"format": 1, **fields}).encode()


def test_a_task_without_the_later_keys_has_their_defaults():
    """So has a check of its ports."""
    status = next(iter(PortStatus))
    ports = {"status": status.name, "reason": "", "report": None, "has_served": True}
    data = encode(states=[FIRST_TASK, FIRST_TASK | {"ports": ports}], orphans=[], boot_id="")
    state = TaskState(task_id(1), SLOT, attempt=3, state=AttemptState.RUNNING, container_id="c")
    checked = replace(state, ports=PortCheck(status, "", None, has_served=True))
    assert unpack_tasks(data).states == (state, checked)


def test_a_configuration_without_mesh_peers_has_none():
    """The key was written only for nodes behind NAT."""
    config = NodeConfig(ClusterRecord(CLUSTER), NodeRecord(NODE, CLUSTER, "n1", ""), (), (), (), ())
    fields = json.loads(pack_config(config))
    del fields["mesh_peers"]
    assert unpack_config(encode(**fields)) == config


def test_a_network_without_keys_hosts_and_closed_ports_has_none():
    """Empty fields were left out."""
    peer = {"node_id": NODE, "address": "10.0.0.2", "subnet": "10.192.2.0/23"}
    ranges = {"range_cidr": "10.192.0.0/11", "vip_range_cidr": "10.224.0.0/16"}
    expected = NetworkConfig(**peer, **ranges, peers=(NetworkPeer(**peer),), closed_ports=())
    assert unpack_network(encode(**peer, **ranges, peers=[peer])) == expected


def test_a_job_output_is_read_from_its_name_and_its_lines(tmp_path):
    """An empty file is that of a daemon that was killed."""
    assert older_data.list_job_outputs(tmp_path) == []
    path = tmp_path / "outputs" / f"shop~web~1~2~{task_id(1)}"
    path.parent.mkdir()
    path.touch()
    assert older_data.list_job_outputs(tmp_path) == [path]
    with pytest.raises(ValueError, match="incomplete"):
        older_data.read_job_output(path)
    line = LogLine(task_id(1), None, 0, 5, LineStream.STDERR, b"done")
    path.write_bytes(to_bytes(LogLines((line,))))
    os.utime(path, (7, 7))
    chunks = [LogChunk(LogStream.STDERR, 5, b"done", False)]
    assert older_data.read_job_output(path) == older_data.JobOutput(SLOT, 2, task_id(1), chunks, 7)


@pytest.mark.parametrize(("suffix", "in_place"), [(".in-place", {"shop_data"}), (".left", set())])
def test_the_marker_of_an_adopted_path_is_found_until_its_record_goes(tmp_path, suffix, in_place):
    """Otherwise the next question would record the path again."""
    record = HostPathRecord("shop", "./data", "shop_data", "/srv/data", "/srv/data")
    file = locate_record(tmp_path, record)
    file.parent.mkdir(parents=True)
    file.with_suffix(suffix).write_text("shop_data")
    os.utime(file.with_suffix(suffix), (7, 7))
    assert older_data.read_marker_unix_s(file) == 7
    assert older_data.list_marked_in_place_volumes(tmp_path) == in_place
    remove_record(tmp_path, record)
    assert older_data.read_marker_unix_s(file) == 0


def test_units_are_incomplete_until_they_are_what_the_setup_installs(tmp_path):
    """A node that dray has not set up gets no Docker API, and one without systemd no units."""
    layout, units = HostLayout(tmp_path), tmp_path / "etc/systemd/system"
    services = SystemdServiceManager(layout, AsyncMock(return_value=(0, "")))
    units.mkdir(parents=True)
    (units / "dray-node.service").touch()
    assert not older_data.has_incomplete_units(tmp_path)
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    assert older_data.has_incomplete_units(tmp_path)
    asyncio.run(services.update_definitions())
    assert not older_data.has_incomplete_units(tmp_path)
    layout.settings_directory.mkdir()
    layout.node_settings_file.touch()
    assert older_data.has_incomplete_units(tmp_path)
    asyncio.run(services.start("docker-api"))
    assert not older_data.has_incomplete_units(tmp_path)
