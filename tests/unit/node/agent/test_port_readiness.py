"""Whether a container without a health check serves, by the ports that it listens on."""

from dataclasses import replace

import pytest

from dray.model import PORT_TIMEOUT_S, AttemptState, ExpectedPorts, Health, PublishedPort
from dray.node.agent.core.port_check import (
    FIRST_CHECK,
    WRONG_PORT_TIMEOUT_S,
    PortObservation,
    PortStatus,
    check_ports,
)
from dray.node.agent.core.task import TaskState, build_attempt_report
from dray.node.agent.disk.disk_format import pack_task, pack_tasks, unpack_tasks
from dray.node.core.listeners import Listeners
from tests.support.builders import a_record, a_service, a_slot, task_id


def check(opened=(), *, before=FIRST_CHECK, known=(), image=(), after_s=2.0, **options):
    """Check a container whose predecessor listened on `known`."""
    entry = a_record(a_service()).spec_entry
    entry = replace(
        entry,
        template=replace(entry.template, expose=options.get("expose", ())),
        ports=options.get("ports", ()),
        route_ports=options.get("routes", ()),
        expected_ports=ExpectedPorts(
            known,
            allows_standby=options.get("standby", False),
            published=(8015,),
            used=options.get("used", ()),
        ),
    )
    listeners = Listeners(
        frozenset(opened), *(frozenset(options.get(key, ())) for key in ("loopback", "ipv6_only"))
    )
    is_checked = options.get("has_health_check", False)
    seen = PortObservation(listeners, frozenset(image), after_s, after_s, is_checked)
    return check_ports(before, entry, replace(seen, **options.get("seen", {})))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({}, id="worker"),
        pytest.param({"image": (80,), "expose": ("81",)}, id="no predecessor"),
        pytest.param({"expose": ("53/udp",), "known": (53,)}, id="UDP"),
        pytest.param({"opened": (80,), "image": (80, 443), "known": (80,)}, id="unused port"),
        pytest.param({"opened": (80,), "image": (80,), "known": (80, 9100)}, id="undeclared port"),
        pytest.param(
            {"opened": (81,), "image": (80,), "known": (80,), "expose": ("81",)}, id="moved port"
        ),
        pytest.param({"routes": (80,), "has_health_check": True}, id="health check"),
    ],
)
def test_a_container_is_ready_at_once_if_no_port_is_required(case):
    """Each of these files works without the check."""
    assert check(**case).status is PortStatus.OPEN


@pytest.mark.parametrize(
    "case",
    [{"routes": (80,)}, {"image": (80,), "known": (80,)}, {"expose": ("79-81",), "known": (80,)}],
)
def test_a_container_serves_only_once_a_needed_port_is_open(case):
    """It also recovers after the timeout."""
    assert check(after_s=660, **case).status is PortStatus.WAITING
    failed = check(after_s=PORT_TIMEOUT_S, **case)
    assert failed.status is PortStatus.FAILED
    assert check((80,), before=failed, **case).report.is_server


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ({"opened": (8080,)}, "listens on port 8080"),
        ({"loopback": (80,), "known": (80,)}, "localhost only"),
        ({"ipv6_only": (80,)}, "IPv6 only"),
    ],
)
def test_listening_on_the_wrong_port_loopback_or_only_ipv6_fails_early(case, text):
    """The program is up, so waiting longer would not help."""
    assert check(routes=(80,), **case).status is PortStatus.WAITING
    failed = check(routes=(80,), after_s=WRONG_PORT_TIMEOUT_S, **case)
    assert (failed.status, text in failed.reason) == (PortStatus.FAILED, True)


def test_an_open_management_port_does_not_fail_a_slow_start_early():
    """A JVM opens its management port long before it serves."""
    result = check((9010, 40_000), routes=(80,), known=(80, 9010), after_s=600)
    assert result.status is PortStatus.WAITING


def test_changing_a_published_port_to_a_closed_target_fails_readiness():
    """A typo in `ports` fails the update."""
    result = check(
        (80,), known=(80,), ports=(PublishedPort(target=81, published=8015),), after_s=60
    )
    assert (result.status, result.report.missing) == (PortStatus.FAILED, (81,))


def test_a_first_start_listening_only_on_loopback_keeps_waiting():
    """Database images do."""
    assert check(routes=(80,), loopback=(80,), after_s=200).status is PortStatus.WAITING


def test_a_standby_gets_no_traffic_but_is_reported_as_running():
    """So it holds up no update."""
    result = check(routes=(80,), standby=True, after_s=PORT_TIMEOUT_S)
    assert result.apply_to_endpoint(Health.NONE) is Health.STARTING
    assert result.apply_to_report(Health.NONE) is Health.NONE


def test_the_time_as_a_standby_does_not_count_as_start_time():
    """It waits again between the active replica's exit and its takeover."""
    standby = check(routes=(80,), standby=True, after_s=600)
    state = TaskState(task_id(1), a_slot(), ports=check(routes=(80,), before=standby, after_s=601))
    (loaded,) = unpack_tasks(pack_tasks([pack_task(state)], (), "")).states
    assert check((80,), routes=(80,), before=loaded.ports, after_s=602).report.startup_s == 0


def test_a_successor_that_opens_no_port_gets_a_singleton_hint():
    """Its predecessor keeps running, and may hold one."""
    case = {"image": (80,), "known": (80,), "loopback": (41_234,)}  # Docker's DNS server
    assert "singleton" in check(after_s=20, **case).reason
    assert "singleton" not in check(after_s=5, **case).reason
    assert "singleton" not in check((8080,), after_s=20, **case).reason
    assert "singleton" not in check(after_s=20, routes=(80,)).reason


def test_a_server_stops_serving_when_all_its_ports_stay_closed():
    """A reload, or closing one of several ports, changes nothing."""
    case = {"image": (80, 81), "known": (80, 81)}
    served = check((80, 81), **case)
    assert check((80,), before=served, **case).status is PortStatus.OPEN
    assert check(before=served, after_s=0.1, **case).status is PortStatus.OPEN
    assert check(before=served, **case).status is PortStatus.WAITING


def test_a_port_opened_long_after_the_start_is_not_reported_as_listening():
    """A successor would never open the passive port of an FTP transfer."""
    served = check((21,), image=(21, 30_000))
    assert check((21, 30_000), before=served, image=(21, 30_000), after_s=500).report.listening == (
        21,
    )


def test_a_waiting_task_is_still_reported_as_starting_after_a_daemon_restart():
    """Otherwise its predecessor would be stopped."""
    state = TaskState(task_id(1), a_slot(), state=AttemptState.RUNNING, ports=check(routes=(80,)))
    (loaded,) = unpack_tasks(pack_tasks([pack_task(state)], (), "")).states
    assert loaded == state
    assert build_attempt_report(loaded).health is Health.STARTING


@pytest.mark.parametrize("case", [{"routes": (80,)}, {"known": (80,)}, {}])
def test_a_container_that_listens_serves_only_once_it_accepts(case):
    """It may load for minutes."""
    loading = check((80,), image=(80,), seen={"unaccepted": frozenset({80})}, after_s=600, **case)
    assert (loading.status, loading.report.missing) == (PortStatus.WAITING, (80,))
    assert check((80,), image=(80,), before=loading, **case).report.is_server


@pytest.mark.parametrize(
    ("case", "status"),
    [
        ({}, PortStatus.OPEN),
        ({"used": (9100,)}, PortStatus.WAITING),
        ({"ports": (PublishedPort(target=9100, published=9100),)}, PortStatus.WAITING),
    ],
)
def test_a_release_may_turn_off_a_port_that_is_neither_published_nor_used(case, status):
    """It is waited for briefly, because it may only be the last one to open."""
    case = {"image": (80, 9100), "known": (80, 9100), **case}
    assert check((80,), **case).status is PortStatus.WAITING
    assert check((80,), after_s=20, **case).status is status


def test_an_unused_port_that_listens_without_accepting_is_still_waited_for():
    """The release has not turned it off; only its metrics are up so far."""
    ports, seen = (80, 9100), {"unaccepted": frozenset({80})}
    assert check(ports, image=ports, known=ports, seen=seen, after_s=60).report.missing == (80,)


def test_a_wizard_may_give_way_to_another_port_with_or_without_a_restart():
    """Successors are then expected on the new port."""
    ports = tuple(PublishedPort(target=port, published=port) for port in (80, 3000))
    case = {"ports": ports, "known": (3000,)}
    for options in ({"before": check((3000,), **case)}, {"seen": {"is_restarted": True}}):
        result = check((80,), after_s=500, **case, **options)
        assert (result.status, result.report.listening) == (PortStatus.OPEN, (80,))


def test_a_stalled_server_is_reported_as_unhealthy_but_keeps_its_traffic():
    """Only an answer ends that."""
    stalled = check((80,), routes=(80,), before=check((80,), routes=(80,)), seen={"stalled_s": 1})
    assert stalled.apply_to_report(Health.NONE) is Health.UNHEALTHY
    assert stalled.apply_to_endpoint(Health.NONE) is Health.NONE
    assert not check((80,), routes=(80,), before=stalled).is_stalled
