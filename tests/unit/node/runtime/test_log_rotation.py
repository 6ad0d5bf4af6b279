"""A container's log gets a limit unless its file or the engine sets one; rotation is detected."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.model import Logging
from dray.node.runtime.docker.core.log_rotation import add_default_rotation
from dray.node.runtime.docker.log_rotation import is_log_rotated
from tests.unit.node.runtime.log_streams import Engine, frames

JSON = Logging("json-file")
SIZE, FILES, TAG = ("max-size", "10m"), ("max-file", "5"), ("tag", "x")


@pytest.mark.parametrize(
    ("own", "engine", "options"),
    [
        (Logging(), JSON, (FILES, SIZE)),
        (Logging("", (TAG,)), JSON, (FILES, SIZE, TAG)),
        (Logging(), Logging("json-file", (("max-file", "9"),)), (SIZE,)),
        (JSON, Logging("local", (("max-size", "1m"),)), (FILES, SIZE)),
        (Logging("", (("max-size", "1g"),)), JSON, (("max-size", "1g"),)),
        (Logging(), Logging("json-file", (("max-size", "1m"),)), ()),
        (JSON, Logging("json-file", (("max-size", "1m"),)), ()),
        (Logging(), Logging("journald"), ()),
        (Logging("none"), JSON, ()),
    ],
)
def test_default_rotation_options_are_added_only_to_logs_without_limits(
    own: Logging, engine: Logging, options: tuple
) -> None:
    """The driver stays as it is."""
    assert add_default_rotation(own, engine, is_job=False) == Logging(own.driver, options)


def test_a_jobs_default_log_max_size_is_1g() -> None:
    """Its output may be a dump that `dray run` is still reading."""
    assert ("max-size", "1g") in add_default_rotation(Logging(), JSON, is_job=True).options


def inspect(directory: Path, driver: str, options: dict, started_at: str = "") -> dict:
    """Return the details of a container with this directory."""
    return {
        "Id": "c",
        "State": {"StartedAt": started_at},
        "HostConfig": {"LogConfig": {"Type": driver, "Config": options}},
        "HostnamePath": f"{directory}/hostname",
        "LogPath": f"{directory}/c-json.log" if driver == "json-file" else "",
    }


@pytest.mark.parametrize(
    ("driver", "options", "oldest"),
    [
        ("json-file", dict([SIZE, FILES]), "c-json.log.4"),
        ("local", {}, "local-logs/container.log.4.gz"),
        ("local", {"max-file": "2"}, "local-logs/container.log.1"),
        ("syslog", {}, "container-cached.log.4.gz"),
    ],
)
async def test_a_log_counts_as_rotated_once_its_oldest_file_exists(
    tmp_path: Path, driver: str, options: dict, oldest: str
) -> None:
    """Each driver has its own names and defaults."""
    details = inspect(tmp_path, driver, options)
    assert not await is_log_rotated(Engine(tmp_path), details)
    await asyncio.to_thread((tmp_path / "local-logs").mkdir)
    await asyncio.to_thread((tmp_path / oldest).touch)
    assert await is_log_rotated(Engine(tmp_path), details)


@pytest.mark.parametrize(
    ("options", "started_at", "is_rotated"),
    [
        (dict([SIZE]), "2023-12-31T23:00:00Z", True),
        (dict([SIZE]), "2023-12-31T23:59:59.9Z", False),
        ({}, "2023-12-31T23:00:00Z", False),
    ],
)
async def test_a_single_size_limited_log_counts_as_rotated_if_its_first_line_is_late(
    tmp_path: Path, options: dict, started_at: str, is_rotated: bool
) -> None:
    """Docker keeps one file if only `max-size` is set."""
    engine = Engine(tmp_path)
    engine.response = frames(1)
    details = inspect(tmp_path, "json-file", options, started_at)
    assert await is_log_rotated(engine, details) is is_rotated
