"""A container's log gets a limit unless its file or the engine sets one."""

from __future__ import annotations

import pytest

from dray.model import Logging
from dray.node.runtime.docker.core.log_rotation import add_default_rotation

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
def test_only_an_unlimited_log_gets_limits(own: Logging, engine: Logging, options: tuple) -> None:
    """The driver stays as it is."""
    assert add_default_rotation(own, engine, is_job=False) == Logging(own.driver, options)


def test_a_job_gets_larger_files() -> None:
    """Its output may be a dump that `dray run` is still reading."""
    assert ("max-size", "1g") in add_default_rotation(Logging(), JSON, is_job=True).options
