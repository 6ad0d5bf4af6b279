"""Which steps a stopping daemon takes: only a shutdown of its host stops containers."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dray.node.daemon import shutdown
from dray.node.daemon.shutdown import HostShutdownKind
from dray.node.volumes.handover import Handover
from tests.simulation.scheduler.virtual_time_loop import run_virtual

RESTART, OFF = HostShutdownKind.RESTART, HostShutdownKind.OFF


@pytest.fixture
def stop(monkeypatch):
    """Return a function that stops a daemon, and returns its steps in their order."""

    def run(
        kind,
        *,
        volumes=("shop_data",),
        is_handed_over=True,
        leader=(True, True),  # whether there is one before the containers stop, and after it
        drain_s=0.0,
        is_upgrading=False,
    ):
        steps = []

        def step(name, result=None):
            return lambda *_, **__: steps.append(name) or result

        def stop_all(_timeout_s):
            steps.append("stop")
            node.session.connection = leader[1] or None

        node = AsyncMock(log=Mock(warning=step("warn")), awaits_last_snapshots=False)
        node.settings = Mock(shutdown_timeout_s=40.0, drain_on_stop_s=drain_s)
        node.handover = Handover(node.clock)
        node.handover.wait = AsyncMock(return_value=is_handed_over)
        node.session.connection, node.session.announce_reboot = leader[0] or None, step("announce")
        node.session.drain_and_leave.side_effect = step("drain")
        node.session.reconnect.side_effect = step("ask")
        node.session.wait_for_leader.side_effect = step("wait for leader")
        node.agent.stop_all_containers.side_effect = stop_all
        node.agent.singletons.renew_before_exit.side_effect = step("renew")
        node.replicas.list_replicated.return_value = list(volumes)
        node.replicas.last_snapshots = Mock(wait=AsyncMock(return_value=[]))
        node.fence.stop.side_effect = step("release leases")
        monkeypatch.setattr(shutdown, "detect_host_shutdown", AsyncMock(return_value=kind))

        async def shut_down(loop):
            node.clock.monotonic_s = loop.time
            await shutdown.shut_down(node, AsyncMock(return_value=is_upgrading), AsyncMock())

        run_virtual(shut_down)
        return steps

    return run


@pytest.mark.parametrize(
    ("conditions", "steps"),
    [
        pytest.param({}, ["renew"], id="restart"),
        pytest.param({"leader": (False, False)}, [], id="no leader"),
        pytest.param({"drain_s": 60.0}, ["drain", "renew"], id="drain on stop"),
        pytest.param({"drain_s": 60.0, "is_upgrading": True}, ["renew"], id="upgrade"),
    ],
)
def test_a_daemon_that_stops_alone_leaves_its_containers_running(stop, conditions, steps):
    """They move only if the settings say so, and never for an upgrade."""
    assert stop(None, **conditions) == steps


@pytest.mark.parametrize(
    ("conditions", "steps"),
    [
        pytest.param({}, ["ask", "stop", "ask", "release leases"], id="replicated volumes"),
        pytest.param({"volumes": ()}, ["stop"], id="none"),
        pytest.param(
            {"is_handed_over": False}, ["ask", "stop", "ask", "release leases", "warn"], id="stuck"
        ),
        pytest.param(
            {"leader": (False, False)}, ["ask", "stop", "ask", "release leases"], id="no leader yet"
        ),
    ],
)
def test_a_power_off_hands_over_then_stops_then_sends_the_last_writes(stop, conditions, steps):
    """It announces no return, so it needs a leader only for its volumes."""
    assert stop(OFF, **conditions) == steps


@pytest.mark.parametrize(
    ("conditions", "before"),
    [
        ({}, ["ask", "wait for leader"]),
        ({"volumes": (), "is_handed_over": False}, ["wait for leader"]),
    ],
    ids=["replicated volumes", "none"],
)
def test_a_reboot_finds_a_leader_while_its_containers_still_serve(stop, conditions, before):
    """That leader must hear that the node will return."""
    steps = stop(RESTART, **conditions)
    assert steps[: steps.index("announce")] == [*before, "stop"]


def test_a_reboot_whose_handover_has_failed_does_not_wait_for_a_leader_first(stop):
    """It has waited for one already."""
    assert stop(RESTART, is_handed_over=False)[:2] == ["ask", "stop"]


@pytest.mark.parametrize("leader", [(True, False), (False, True)], ids=["lost", "found"])
def test_a_reboot_sends_its_last_writes_if_it_had_a_leader_at_either_time(stop, leader):
    """The leader may be changing, because this host was one of the managers."""
    steps = stop(RESTART, leader=leader)
    assert steps[steps.index("announce") + 1 :] == ["ask", "wait for leader", "release leases"]


@pytest.mark.parametrize(
    ("address", "targets"), [("", []), ("/run/notify", ["/run/notify"]), ("@notify", ["\0notify"])]
)
def test_systemd_is_asked_for_more_time_only_at_its_own_address(monkeypatch, address, targets):
    """Without the request, it would kill the daemon before the containers have stopped."""
    notify = Mock()
    opened = Mock(__enter__=Mock(return_value=notify), __exit__=Mock(return_value=False))
    monkeypatch.setattr(shutdown, "socket", Mock(socket=Mock(return_value=opened)))
    monkeypatch.setenv("NOTIFY_SOCKET", address)

    async def stop_briefly(_loop):
        async with shutdown.extend_stop_timeout():
            await asyncio.sleep(shutdown.EXTEND_INTERVAL_S / 2)

    run_virtual(stop_briefly)
    assert [call.args[1] for call in notify.sendto.call_args_list] == targets
