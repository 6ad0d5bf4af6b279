"""Conversion of the engine's answers, including unusual ones."""

from __future__ import annotations

from typing import Any

import pytest

from dray.model import Health, SlotKey
from dray.names import ClusterId, TaskId
from dray.node.runtime.docker.core.answers import (
    container_from_inspect,
    event_from_json,
    health_from_list_entry,
    parse_engine_info,
    parse_rfc3339_ns,
    usage_from_stats,
)
from dray.node.runtime.docker.core.create_request import build_identity_labels
from dray.node.runtime.docker.pull import LayerProgress
from dray.node.runtime.interface import (
    ContainerIdentity,
    ContainerState,
    PullProgress,
    RuntimeEventKind,
)

IDENTITY = ContainerIdentity(ClusterId("c"), TaskId("t"), 1, SlotKey("shop", "web", 1))
NEVER = "0001-01-01T00:00:00Z"

SNAPSHOTTER = [["driver-type", "io.containerd.snapshotter.v1"]]


def inspected(**state: Any) -> dict[str, Any]:
    """Return the engine's answer about a container in some state."""
    told = {
        "Status": "running",
        "ExitCode": 0,
        "Pid": 42,
        "StartedAt": "2024-01-01T00:00:01.5Z",
        "FinishedAt": NEVER,
        **state,
    }
    return {
        "Id": "abc",
        "Name": "/web.1",
        "Image": "sha256:1",
        "State": told,
        "Config": {"Labels": build_identity_labels(IDENTITY)},
        "NetworkSettings": {"Networks": {"dray": {"IPAddress": "10.192.0.2"}, "b": None}},
    }


def test_a_running_containers_inspect_response_is_parsed() -> None:
    """All that the port shows of a running container."""
    found = container_from_inspect(inspected(Health={"Status": "healthy"}))
    assert found.name == "web.1"
    assert found.identity == IDENTITY
    assert found.state is ContainerState.RUNNING
    assert found.health is Health.HEALTHY
    assert (found.pid, found.exit_code) == (42, None)
    assert found.started_unix_s == 1704067201.5
    assert found.finished_unix_s == 0.0
    assert found.ipv4_address == "10.192.0.2"


AWAY = 'connection error: desc = "transport: Error while dialing": unavailable'


@pytest.mark.parametrize(
    ("results", "health"),
    [
        ([(0, ""), (-1, AWAY), (-1, AWAY)], Health.HEALTHY),
        ([(0, ""), (1, "no"), (-1, AWAY)], Health.UNHEALTHY),
        ([(-1, AWAY)] * 5, Health.STARTING),
        ([(0, ""), (-1, "Health check exceeded timeout (2s)")], Health.UNHEALTHY),
        ([(-1, "OCI runtime exec failed: exec: wget: not found: unknown")], Health.UNHEALTHY),
        ([], Health.UNHEALTHY),
        ([(0, "")], Health.HEALTHY),
    ],
    ids=[
        "away",
        "ill before",
        "away for long",
        "too slow",
        "no such command",
        "not said",
        "paused",
    ],
)
def test_health_checks_that_could_not_run_are_ignored(
    results: list[tuple[int, str]], health: Health
) -> None:
    """Without containerd every check fails: no container is ill for that."""
    log = [{"ExitCode": code, "Output": output} for code, output in results]
    found = container_from_inspect(inspected(Health={"Status": "unhealthy", "Log": log}))
    assert found.health is health
    assert not found.check_failure or health is Health.UNHEALTHY


def test_a_container_that_exits_at_once_has_not_failed_its_health_check() -> None:
    """Otherwise its start reports a failed check, and an update fails without the exit code."""
    health = {"Status": "unhealthy", "Log": []}
    found = container_from_inspect(
        inspected(Status="exited", Running=False, ExitCode=1, Health=health)
    )
    assert (found.exit_code, found.health, found.check_failure) == (1, Health.STARTING, "")


def test_a_failed_check_is_reported_with_its_output() -> None:
    """Of the last one that the engine could run."""
    log = [{"ExitCode": 22, "Output": "HTTP 502\n"}, {"ExitCode": -1, "Output": AWAY}]
    found = container_from_inspect(inspected(Health={"Status": "unhealthy", "Log": log}))
    assert found.check_failure == "exit code 22: HTTP 502"


@pytest.mark.parametrize(
    ("status", "health"),
    [
        ("Up 2 hours (healthy)", Health.HEALTHY),
        ("Up 5 seconds (unhealthy)", Health.UNHEALTHY),
        ("Up Less than a second (health: starting)", Health.STARTING),
        ("Up 3 days (Paused)", Health.NONE),
        ("Up 3 days", Health.NONE),
        ("", Health.NONE),
    ],
)
def test_health_is_parsed_from_the_container_list_status(status: str, health: Health) -> None:
    """The words that the engine has for people are read."""
    assert health_from_list_entry({"Status": status}) is health


@pytest.mark.parametrize(
    ("status", "state", "code"),
    [
        ("created", ContainerState.CREATED, None),
        ("paused", ContainerState.PAUSED, None),
        ("exited", ContainerState.EXITED, 137),
        ("dead", ContainerState.EXITED, 137),
        ("removing", ContainerState.EXITED, 137),
    ],
)
def test_docker_statuses_map_to_container_states_and_exit_codes(
    status: str, state: ContainerState, code: int | None
) -> None:
    """Only what has ended has an exit status; 127 of a failed start is no exit status."""
    found = container_from_inspect(inspected(Status=status, ExitCode=137, OOMKilled=True))
    assert (found.state, found.exit_code, found.oom_killed) == (state, code, True)


@pytest.mark.parametrize("status", ["removing", "dead"])
def test_a_container_that_never_ran_has_no_exit_status(status: str) -> None:
    """A container that is removed before it was started has not completed with 0."""
    found = container_from_inspect(inspected(Status=status, ExitCode=0, StartedAt=NEVER))
    assert (found.state, found.exit_code) == (ContainerState.CREATED, None)


@pytest.mark.parametrize(
    ("text", "unix_ns"),
    [
        ("1970-01-01T00:00:01.000000001Z", 1_000_000_001),
        ("2024-01-01T01:00:00.5+01:00", 1_704_067_200_500_000_000),
        ("2024-01-01T00:00:00Z", 1_704_067_200_000_000_000),
        ("yesterday", None),
        ("", None),
    ],
)
def test_times_keep_their_nanoseconds(text: str, unix_ns: int | None) -> None:
    """Nine digits and any zone are read exactly; nonsense is None."""
    assert parse_rfc3339_ns(text) == unix_ns


@pytest.mark.parametrize(
    ("action", "kind"),
    [
        ("create", RuntimeEventKind.CREATED),
        ("start", RuntimeEventKind.STARTED),
        ("die", RuntimeEventKind.DIED),
        ("oom", RuntimeEventKind.OOM),
        ("health_status: unhealthy", RuntimeEventKind.HEALTH),
        ("destroy", RuntimeEventKind.REMOVED),
        ("pause", RuntimeEventKind.PAUSE_CHANGED),
        ("unpause", RuntimeEventKind.PAUSE_CHANGED),
        ("exec_create: sh", None),
        ("attach", None),
    ],
)
def test_docker_event_actions_map_to_runtime_event_kinds(
    action: str, kind: RuntimeEventKind | None
) -> None:
    """Actions that say something of a container's life are events; others are not."""
    told = {
        "Type": "container",
        "Action": action,
        "Actor": {"ID": "abc", "Attributes": build_identity_labels(IDENTITY)},
        "timeNano": 1_500_000_000,
    }
    found = event_from_json(told)
    if kind is None:
        assert found is None
    else:
        assert found is not None
        assert (found.kind, found.container_id, found.unix_s) == (kind, "abc", 1.5)
        assert found.identity == IDENTITY


@pytest.mark.parametrize("cache_name", ["total_inactive_file", "inactive_file"])
def test_stats_exclude_inactive_file_memory_and_sum_network_and_block_io(cache_name: str) -> None:
    """Memory is without idle file pages, under either cgroup version; counters are summed."""
    told = {
        "read": "2024-01-01T00:00:00Z",
        "cpu_stats": {"cpu_usage": {"total_usage": 7}},
        "memory_stats": {"usage": 1000, "stats": {cache_name: 300}},
        "pids_stats": {"current": 3},
        "networks": {
            "eth0": {"rx_bytes": 1, "tx_bytes": 2},
            "eth1": {"rx_bytes": 10, "tx_bytes": 20},
        },
        "blkio_stats": {
            "io_service_bytes_recursive": [
                {"op": "Read", "value": 5},
                {"op": "read", "value": 6},
                {"op": "Write", "value": 7},
                {"op": "Total", "value": 99},
            ]
        },
    }
    found = usage_from_stats("abc", told)
    assert found is not None
    assert (found.cpu_total_ns, found.memory_bytes, found.pids) == (7, 700, 3)
    assert (found.network_rx_bytes, found.network_tx_bytes) == (11, 22)
    assert (found.block_read_bytes, found.block_write_bytes) == (11, 7)


def test_a_stopped_container_has_no_usage() -> None:
    """The engine answers zeros and its zero time for a container that has ended."""
    assert usage_from_stats("abc", {"read": NEVER, "cpu_stats": {}}) is None


def test_the_engine_architecture_uses_image_platform_names() -> None:
    """`x86_64` is `amd64`; an engine that does not tell its cgroup version has the first."""
    told = {
        "ServerVersion": "20.10.24",
        "OSType": "linux",
        "Architecture": "x86_64",
        "DockerRootDir": "/var/lib/docker",
        "LiveRestoreEnabled": True,
    }
    found = parse_engine_info(told)
    assert (found.architecture, found.cgroup_version, found.live_restore) == ("amd64", 1, True)


def test_labels_of_an_engine_are_read() -> None:
    """As Swarm reads them: of two with one name the last counts, one without a value does not."""
    told = {
        "ServerVersion": "20.10.24",
        "OSType": "linux",
        "Architecture": "x86_64",
        "DockerRootDir": "/var/lib/docker",
        "LiveRestoreEnabled": True,
    }
    labels = ["storage=ssd", "storage=nvme", "plain", "expression=a=b", "empty="]
    found = parse_engine_info({**told, "Labels": labels}).labels
    assert found == (("empty", ""), ("expression", "a=b"), ("storage", "nvme"))
    assert parse_engine_info({**told, "Labels": None}).labels == ()


def test_progress_is_summed_over_layers() -> None:
    """Layers that are here count as done without bytes; bytes never exceed their total.

    Of a layer that waits for its turn the size is not known.
    """
    layers = LayerProgress()
    assert layers.update({"status": "Pulling from web", "id": "1"}) is None
    assert layers.update({"status": "Already exists", "id": "a"}) == PullProgress(1, 1, 0, 0)
    assert layers.update({"status": "Pulling fs layer", "id": "b"}) == PullProgress(
        1, 2, 0, 0, has_sizes=False
    )
    half = {"status": "Downloading", "id": "b", "progressDetail": {"current": 5, "total": 10}}
    assert layers.update(half) == PullProgress(1, 2, 5, 10)
    assert layers.update({"status": "Download complete", "id": "b"}) == PullProgress(1, 2, 10, 10)
    extracting = {"status": "Extracting", "id": "b", "progressDetail": {"current": 1}}
    assert layers.update(extracting) == PullProgress(1, 2, 10, 10)
    assert layers.update({"status": "Pull complete", "id": "b"}) == PullProgress(2, 2, 10, 10)
    assert layers.update({"status": "Digest: sha256:1"}) is None


@pytest.mark.parametrize(
    ("driver", "address", "is_elsewhere"),
    [
        ([["Backing Filesystem", "extfs"], ["Native Overlay Diff", "true"]], "/run/a.sock", False),
        (SNAPSHOTTER, "/run/containerd/containerd.sock", True),
        (SNAPSHOTTER, "/var/run/docker/containerd/containerd.sock", False),
        (SNAPSHOTTER, None, True),  # Docker 26 does not tell
        (None, None, False),
    ],
)
def test_the_containerd_image_store_is_detected(
    driver: object, address: str | None, is_elsewhere: bool
) -> None:
    """The machine's containerd has a folder of its own."""
    told = {
        "ServerVersion": "28.5.2",
        "OSType": "linux",
        "Architecture": "x86_64",
        "DockerRootDir": "/var/lib/docker",
        "LiveRestoreEnabled": True,
        "DriverStatus": driver,
        **({"Containerd": {"Address": address}} if address else {}),
    }
    assert parse_engine_info(told).images_in_containerd is is_elsewhere
