"""Which exits are blamed on a restart of the Docker Engine."""

import os
from types import SimpleNamespace

import pytest

from dray.node.runtime.docker.engine_restarts import EngineRestarts
from dray.node.runtime.interface import Container, ContainerState


@pytest.mark.parametrize(
    ("engine_start_s", "has_live_restore", "exit_code", "expected"),
    [
        (30, False, 0, True),
        (19, False, 137, True),  # the new engine has killed it
        (30, True, 143, True),  # the restart has turned live-restore on
        (30, True, 1, False),
        (15, True, 137, False),
        (5, False, 143, False),
        (2**33, False, 1, False),  # the clock was set back
        (None, False, 143, False),
    ],
)
async def test_an_exit_is_attributed_to_an_engine_restart_by_time_and_exit_code(
    tmp_path, engine_start_s, has_live_restore, exit_code, expected
):
    """The container ran from second 10 to 20."""

    async def call(*_):
        return {"LiveRestoreEnabled": has_live_restore}

    if engine_start_s is not None:
        (tmp_path / "docker.pid").touch()
        os.utime(tmp_path / "docker.pid", (engine_start_s, engine_start_s))
    restarts = EngineRestarts(SimpleNamespace(call=call), tmp_path / "docker.sock")
    times = {"started_unix_s": 10, "finished_unix_s": 20}
    container = Container("id", "web", None, ContainerState.EXITED, exit_code=exit_code, **times)
    assert await restarts.has_ended(container) == expected
