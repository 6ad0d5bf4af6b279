"""A daemon restarts whenever it may be running with outdated settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from dray.host.layout import HostLayout
from dray.host.steps import HostOptions, SetupSteps
from tests.unit.host.fakes import Daemons


@pytest.mark.parametrize("name", ["node", "etcd"])
@pytest.mark.parametrize("broken_at", ["start", "restart"])
async def test_retrying_an_interrupted_command_restarts_the_daemon(
    tmp_path: Path, name: str, broken_at: str
) -> None:
    """The second try finds its settings written, and a daemon that has not read them."""
    daemons = Daemons()
    steps = SetupSteps(HostLayout(tmp_path), daemons, pytest.fail)

    async def run(address: str) -> list[str]:
        daemons.calls.clear()
        if name == "node":
            await steps.start_node("join", HostOptions("n1"), address, ["192.0.2.9:7400"])
        else:
            await steps.start_etcd(f"address: {address}\n")
        return [each for each in daemons.calls if each.endswith(f" {name}")]

    both = [f"start {name}", f"restart {name}"]
    assert await run("192.0.2.1") == both[:1]
    assert await run("192.0.2.1") == both[:1], "nothing has changed"
    daemons.broken_at = f"{broken_at} {name}"
    with pytest.raises(KeyboardInterrupt):
        await run("192.0.2.2")
    assert await run("192.0.2.2") == both
    assert await run("192.0.2.2") == both[:1]


async def test_the_docker_api_daemon_restarts_when_node_settings_change(tmp_path: Path) -> None:
    """It has read them, and a machine that does not serve it is a node all the same."""
    daemons, said = Daemons(), list[str]()
    steps = SetupSteps(HostLayout(tmp_path), daemons, said.append)

    async def restarted(address: str) -> bool:
        daemons.calls.clear()
        await steps.start_node("join", HostOptions("n1"), address, [f"{address}:7400"])
        assert "start node" in daemons.calls
        return "restart docker-api" in daemons.calls

    await restarted("192.0.2.1")
    assert not await restarted("192.0.2.1")
    assert await restarted("192.0.2.2")
    daemons.refused = "start docker-api"
    assert not await restarted("192.0.2.3")
    assert said == ["warning: not here"]
