"""`dray support-bundle` writes what it can get, and says what it could not."""

import asyncio
import gzip
import json
import tarfile

import pytest

from dray.cli.workflows.diagnostics import support_bundle
from dray.daemon import own_logs
from dray.host.layout import HostLayout
from dray.model import Event, EventKind, EventLevel
from dray.scheduler.features.support.core import build_report
from dray.views import GetStatusResponse, Problem
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, events
from tests.contract.client.running_tasks import two_running
from tests.support.builders import node_id

EVENT = Event(1, 0.0, EventKind.TASK, EventLevel.ERROR, "a/b.1", "CANARY", "failed")
LOGS = gzip.compress(json.dumps({"logs": {"node": "up\n", "../x": ""}, "missing": {}}).encode())


@pytest.fixture(autouse=True)
def _own_host(tmp_path, monkeypatch):
    monkeypatch.setattr(support_bundle, "LAYOUT", HostLayout(tmp_path))
    monkeypatch.setattr(own_logs, "SYSTEMD_DIRECTORY", tmp_path / "systemd")


async def collect(made, path):
    """Return the command's status, the files by name, and the missing parts."""

    def read():
        assert path.stat().st_mode & 0o777 == 0o600
        with tarfile.open(path) as tar:
            return {item.name.partition("/")[2]: tar.extractfile(item).read() for item in tar}

    status, _, _ = await run_command(made, "support-bundle", "-o", str(path))
    files = await asyncio.to_thread(read)
    return status, files, list(json.loads(files["summary.json"])["missing"])


@pytest.mark.parametrize("second", [LOGS, b"junk", None], ids=["well", "malformed", "down"])
async def test_one_failing_node_does_not_stop_log_collection(tmp_path, second):
    """Only a complete file is a success."""
    async with cluster() as made, made.client() as client:
        await made.write(events(EVENT))
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = [LOGS[:9], LOGS[9:]]
        if second:
            relays.scripts[node_id(2)] = [second]
        status, files, missing = await collect(made, tmp_path / "out")
    assert (status, missing) == ((0, []) if second == LOGS else (1, ["logs/n2"]))
    assert {name: files[name] for name in files if "/n1/" in name} == {"logs/n1/node.log": b"up\n"}
    assert [node["name"] for node in json.loads(files["nodes.json"])] == ["n1", "n2"]
    assert b"a/b.1" in files["events.json"]


async def test_without_a_leader_the_bundle_has_the_local_nodes_redacted_logs(tmp_path):
    """They pass the same filter."""

    def set_up_node():
        support_bundle.LAYOUT.node_data_directory.mkdir(parents=True)
        support_bundle.LAYOUT.log_directory.mkdir()
        (support_bundle.LAYOUT.log_directory / "node.log").write_text("KeyError: CANARY\n")

    await asyncio.to_thread(set_up_node)
    async with cluster(1, leads=False) as made:
        status, files, missing = await collect(made, tmp_path / "out")
    assert (status, missing, files["local-logs/node.log"]) == (1, ["logs"], b"KeyError\n")
    assert "status.json" in files


def test_the_report_omits_workload_problem_messages_but_keeps_node_ones():
    """They end with the container's last lines."""
    problems = [
        Problem("crash-loop", "a/b", message="CANARY"),
        Problem("disk", "n1", message="full"),
    ]
    report = json.dumps(
        build_report(GetStatusResponse(problems=("CANARY",)), (), problems, [EVENT])
    )
    assert "CANARY" not in report
    assert "full" in report
