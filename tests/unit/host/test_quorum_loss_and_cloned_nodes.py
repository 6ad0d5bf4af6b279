"""Commands after quorum loss, and on a copy of a node's disk."""

from __future__ import annotations

import asyncio
import io

import pytest

from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.base import connection
from dray.cli.base.exit_status import ExitCode
from dray.cluster.ports import STORE_PORT
from dray.errors import FailedPrecondition
from dray.host import clone_guard
from dray.host.layout import HostLayout
from dray.host.readdressing import HostReaddresser
from dray.host.store.departure import find_local_etcd_member
from dray.host.supervision.services import ForegroundServiceManager
from dray.machine.superseded import mark_etcd_data_stale
from dray.model import ClusterRecord, Epoch, NodeRecord
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.features.identity.clones import HostRecord, read_host_record, write_host_record
from dray.node.session import channels
from dray.views import Diagnosis, EtcdStatus, GetStatusResponse, LeaderStatus, Verdict
from tests.support.builders import CLUSTER_ID, an_id, node_id

ORIGINAL = "192.0.2.2"


@pytest.mark.parametrize(
    ("port", "healthy", "words"),
    [(STORE_PORT, 0, "dray cluster recover-quorum"), (2379, 0, "no quorum"), (STORE_PORT, 2, "")],
    ids=["managed", "external", "with quorum"],
)
def test_dray_status_fails_and_shows_no_leader_when_etcd_has_no_quorum(
    monkeypatch, capsys, port, healthy, words
):
    """The store still names the last leader, since no lease expires without quorum."""
    servers = tuple(EtcdStatus(f"192.0.2.{n}:{port}", n < healthy) for n in range(3))
    leader = LeaderStatus(an_id(1), Epoch(1, 2), HostPort(ORIGINAL, 7400))
    reply = GetStatusResponse(leader=leader, etcd=servers, diagnosis=Diagnosis(Verdict.UNKNOWN))
    monkeypatch.setattr(connection, "call_cluster", lambda *_: reply)
    assert main(["status"], {}) == (ExitCode.REFUSED if words else ExitCode.CONVERGED)
    out = capsys.readouterr().out
    assert words in out
    assert ("recover-quorum" in out) is ("recover-quorum" in words)
    assert (f"{ORIGINAL}:7400" in out) is not bool(words)


def test_recover_quorum_is_refused_without_yes_or_on_a_non_manager(monkeypatch, capsys, tmp_path):
    """A script must say --yes."""
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert main(["cluster", "recover-quorum"], {}) == ExitCode.USAGE
    assert "--yes" in capsys.readouterr().err
    layout = HostLayout(tmp_path)
    steps = HostReaddresser(layout, ForegroundServiceManager(layout), pytest.fail, pytest.fail)
    with pytest.raises(FailedPrecondition, match="not a manager"):
        asyncio.run(steps.recover_quorum())


def test_a_cloned_node_takes_over_only_when_the_original_is_gone(monkeypatch, tmp_path):
    """Until then it may neither renew the original's certificate nor change its address."""
    layout, responses = HostLayout(tmp_path), [ORIGINAL, ""]
    for directory in (layout.settings_directory, layout.node_data_directory):
        directory.mkdir(parents=True)
    layout.node_settings_file.write_text(
        f'scheduler = ["127.0.0.1:7400"]\nname = "n1"\nadvertise = "{ORIGINAL}"\ninsecure = true\n'
        f'data_dir = "{layout.node_data_directory}"\n'
    )
    record = NodeRecord(node_id(1), CLUSTER_ID, "n1", "10.192.0.0/23")
    DataDirectory(layout.node_data_directory).write_config(
        NodeConfig(ClusterRecord(CLUSTER_ID), record)
    )
    write_host_record(layout.node_data_directory, HostRecord("boot", ORIGINAL, ORIGINAL))

    async def ask(*_, **__):
        return responses.pop(0)

    monkeypatch.setattr(channels, "query_original_host", ask)
    with pytest.raises(FailedPrecondition, match="copy of node n1"):
        asyncio.run(clone_guard.refuse_if_clone(layout))
    with pytest.raises(FailedPrecondition, match=f"still runs at {ORIGINAL}"):
        asyncio.run(clone_guard.adopt_node_identity(layout, ()))
    asyncio.run(clone_guard.adopt_node_identity(layout, ()))
    assert not read_host_record(layout.node_data_directory).original


def test_a_node_without_its_key_passes_the_clone_check_unless_a_known_clone(tmp_path):
    """It cannot ask the leader whether it is a clone. A known clone is still refused."""
    layout = HostLayout(tmp_path)
    for directory in (layout.settings_directory, layout.node_data_directory):
        directory.mkdir(parents=True)
    files = layout.node_tls_files
    layout.node_settings_file.write_text(
        f'scheduler = ["127.0.0.1:7400"]\nname = "n1"\nadvertise = "{ORIGINAL}"\n'
        f'tls_cert = "{files.cert}"\ntls_key = "{files.key}"\ntls_ca = "{files.ca}"\n'
        f'data_dir = "{layout.node_data_directory}"\n'
    )
    record = NodeRecord(node_id(1), CLUSTER_ID, "n1", "10.192.0.0/23")
    DataDirectory(layout.node_data_directory).write_config(
        NodeConfig(ClusterRecord(CLUSTER_ID), record)
    )
    write_host_record(layout.node_data_directory, HostRecord("earlier boot", ORIGINAL, ""))
    asyncio.run(clone_guard.refuse_if_clone(layout))

    write_host_record(layout.node_data_directory, HostRecord("earlier boot", ORIGINAL, ORIGINAL))
    with pytest.raises(FailedPrecondition, match="copy of node n1"):
        asyncio.run(clone_guard.refuse_if_clone(layout))


def test_a_manager_with_stale_etcd_data_finds_no_local_member(tmp_path):
    """Its successor may have its name."""
    layout = HostLayout(tmp_path)
    for path in (
        layout.etcd_settings_file,
        layout.etcd_tls_files.cert,
        layout.etcd_data_directory / "member",
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    mark_etcd_data_stale(layout.etcd_data_directory, HostPort(ORIGINAL, 7400))
    assert find_local_etcd_member(layout, [ORIGINAL]) is None
