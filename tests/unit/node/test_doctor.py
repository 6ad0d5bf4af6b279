"""`dray node doctor` prints problems and their repairs."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest

from dray.node.commands.doctor import HostDiagnosis, format_repair_command, print_problems
from dray.node.network.core.plan import RepairPlan, plan_network_repairs
from dray.node.network.core.steps import RepairStep, RepairStepKind
from dray.node.network.core.table.ruleset import BASE_CHAINS
from dray.node.network.doctor.connectivity import ConnectivityReport
from tests.unit.node.network.sample_network import (
    CONFIG,
    END_COMMAND,
    RIGHT,
    TUNNEL_COMMAND,
    without_link,
)

PEERS = frozenset({"192.0.2.2", "192.0.2.3"})
WELL = HostDiagnosis(CONFIG, RIGHT, RepairPlan(), BASE_CHAINS | {"vip_pick_1"}, PEERS)


def said(done: HostDiagnosis) -> tuple[int, list[str]]:
    """Return the exit status and the lines that are printed."""
    out = io.StringIO()
    status = print_problems(done, out)
    return status, out.getvalue().splitlines()


def test_a_healthy_host_reports_no_problems() -> None:
    """One line, and success."""
    assert said(WELL) == (0, ["no problems found"])


def test_automatic_repairs_are_shown_as_commands() -> None:
    """Everything that a lost tunnel brings with it, each as one would type it."""
    observed = without_link("dray-vx")
    status, lines = said(
        replace(WELL, observed=observed, repair_plan=plan_network_repairs(CONFIG, observed))
    )
    assert status == 1
    assert lines[:2] == [
        "problem  the tunnel dray-vx to the other nodes is missing",
        f"repair   ip {TUNNEL_COMMAND}",
    ]
    assert "repair   ip link set dray-vx mtu 1450 up" in lines
    assert f"repair   bridge {END_COMMAND}" in lines
    assert lines[-1].startswith("a running daemon (`dray node run`) runs these")


def test_each_repair_step_has_a_complete_command() -> None:
    """Whoever copies one does what the daemon would do."""
    cases = {
        RepairStep(RepairStepKind.LOAD_KERNEL_MODULE, "br_netfilter", ""): "modprobe br_netfilter",
        RepairStep(
            RepairStepKind.SYSCTL, "net.ipv4.ip_forward=1", ""
        ): "sysctl -w net.ipv4.ip_forward=1",
        RepairStep(RepairStepKind.FORWARD_RULE, "-I FORWARD 1 -i dray-vx -j ACCEPT", ""): (
            "iptables -I FORWARD 1 -i dray-vx -j ACCEPT"
        ),
        RepairStep(RepairStepKind.REMOVE_DOCKER_NETWORK, "dray", ""): "docker network rm dray",
        RepairStep(RepairStepKind.CREATE_DOCKER_NETWORK, "1450", ""): (
            "docker network create --subnet 10.192.2.0/23 --gateway 10.192.2.1 "
            "-o com.docker.network.bridge.name=dray0 "
            "-o com.docker.network.bridge.enable_ip_masquerade=false "
            "-o com.docker.network.driver.mtu=1450 dray"
        ),
    }
    assert {step: format_repair_command(step, CONFIG, RIGHT) for step in cases} == cases


def test_a_blocking_problem_is_printed_and_gives_exit_status_1() -> None:
    """The plan's own sentences name the next step."""
    status, lines = said(
        replace(WELL, repair_plan=RepairPlan(blocking_problems=("a route collides: change it",)))
    )
    assert (status, lines) == (1, ["problem  a route collides: change it", "1 problem"])


def test_an_unresponsive_engine_is_reported_first() -> None:
    """It is the first thing that is named."""
    _, lines = said(replace(WELL, engine_problem="the Docker Engine does not answer"))
    assert lines[0] == "problem  the Docker Engine does not answer"
    assert lines[1].startswith("repair   start the Docker Engine")


def test_a_modified_firewall_table_is_reported() -> None:
    """Lost chains, nodes that are shut out, and strangers that are let in."""
    changed = replace(WELL, nftables_chains=WELL.nftables_chains - {"forward", "pre"})
    _, lines = said(changed)
    assert lines[0] == "problem  the nftables table dray lacks its chains forward, pre"
    changed = replace(WELL, admitted_tunnel_peers=frozenset({"192.0.2.2", "198.51.100.1"}))
    _, lines = said(changed)
    assert lines[0] == "problem  198.51.100.1 may send into the tunnel, but is not a node"
    assert lines[2] == "problem  packets from 192.0.2.3 are not accepted from the tunnel"
    assert lines[1] == lines[3]
    assert "systemctl restart dray-node" in lines[1]


def test_a_silent_peer_is_reported_with_the_port_to_open() -> None:
    """Its address and the port to open are named."""
    _, lines = said(replace(WELL, unresponsive_peers=(CONFIG.peers[1],)))
    assert lines == [
        "problem  192.0.2.2 does not respond through the tunnel",
        "repair   open UDP port 4790 between all nodes; if that node is down, ignore this: "
        "ufw allow 4790/udp; "
        "firewall-cmd --permanent --add-port=4790/udp && firewall-cmd --reload",
        "1 problem",
    ]


def test_the_port_hint_shows_only_the_command_of_the_firewall_in_use() -> None:
    """Nobody has to find out which of the commands is his."""
    trials = ConnectivityReport(unreachable_peers=(CONFIG.peers[1],), firewall_tools=("ufw",))
    _, lines = said(replace(WELL, connectivity=trials))
    assert lines[1].endswith("if that node is down, ignore this: ufw allow 4790/udp")


TRIED: dict[str, tuple[ConnectivityReport, str, str]] = {
    "narrow": (
        ConnectivityReport(1450, path_mtus={CONFIG.peers[1]: 1350}),
        "packets of more than 1400 bytes do not reach 192.0.2.2 and back",
        "",
    ),
    "deaf": (
        ConnectivityReport(peers_with_unreachable_containers=(CONFIG.peers[1],)),
        "the node 192.0.2.2 responds, but its containers do not",
        "run there: dray node doctor",
    ),
    "no-names": (
        ConnectivityReport(dns_result="refused"),
        "containers get no response from the DNS server at 10.192.2.1",
        "start the daemon: systemctl start dray-node",
    ),
    "names-dropped": (
        ConnectivityReport(dns_result="silent", dropping_input_chains=("inet filter input",)),
        "containers' DNS queries to 10.192.2.1 are dropped",
        'nft \'insert rule inet filter input iifname "dray0" meta l4proto { tcp, udp }',
    ),
    "firewalld-after-docker": (
        ConnectivityReport(dns_result="silent", is_bridge_without_zone=True),
        "firewalld rejects containers' DNS queries",
        "systemctl restart docker",
    ),
    "shut-in": (
        ConnectivityReport(
            peers_unreachable_from_containers=(CONFIG.peers[1],),
            dropping_forward_chains=("inet filter forward",),
        ),
        "the node 192.0.2.2 can reach this one, but not its containers",
        'nft \'insert rule inet filter forward iifname { "dray0", "dray-vx" } accept\'',
    ),
}


@pytest.mark.parametrize("case", TRIED)
def test_blocked_traffic_is_reported_with_its_fix(case: str) -> None:
    """With the command that mends it, or the sentence says what to do."""
    trials, problem, repair = TRIED[case]
    status, lines = said(replace(WELL, connectivity=trials))
    assert status == 1
    assert lines[0].startswith(f"problem  {problem}")
    assert lines[1].startswith(f"repair   {repair}" if repair else "1 problem")
