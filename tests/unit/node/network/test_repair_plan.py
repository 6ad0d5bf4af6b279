"""Plans repair everything that is wrong with a machine's network, and change nothing else."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.observed import ObservedNetwork, Route
from dray.node.network.core.plan import (
    REQUIRED_SYSCTLS,
    RepairPlan,
    plan_network_repairs,
    plan_peer_changes,
)
from dray.node.network.core.steps import RepairStepKind
from tests.unit.node.network.builders import node_id
from tests.unit.node.network.sample_network import (
    CONFIG,
    DOCKER,
    END_COMMAND,
    GATEWAY,
    HARDWARE_THREE,
    HARDWARE_TWO,
    INPUT_RULES,
    LINKS,
    PEER_TWO,
    RIGHT,
    ROUTES,
    TUNNEL,
    TUNNEL_COMMAND,
    without_link,
)


def with_link(name: str, **changes: object) -> ObservedNetwork:
    """Return the right state with one interface changed."""
    changed = replace(LINKS[name], **changes)  # type: ignore[arg-type] # a test's shorthand
    return replace(RIGHT, links={**LINKS, name: changed})


def with_routes(change: Callable[[Route], Route | None]) -> ObservedNetwork:
    """Return the right state with its routes changed; None leaves one out."""
    changed = (change(route) for route in ROUTES)
    return replace(RIGHT, routes=tuple(route for route in changed if route is not None))


def commands(found: RepairPlan) -> list[str]:
    """Return the commands of a plan."""
    return [step.command for step in found.steps]


def test_a_correct_network_needs_no_steps() -> None:
    """A machine whose network is in order is left alone."""
    assert plan_network_repairs(CONFIG, RIGHT) == RepairPlan()


OFF = {"net.ipv4.ip_forward": "0"}
IN_USE = replace(DOCKER, has_stopped_containers=True)
DOCKER_DROP = "-A PREROUTING -d 10.192.2.9/32 ! -i dray0 -j DROP"
RAW_RULE = "PREROUTING -d 10.192.2.0/23 -i dray-vx -j ACCEPT"
DOCKER_CHAINS = {
    "raw-PREROUTING": '\t\tip daddr 10.192.2.9 iifname != "dray0" counter drop\n',
    "filter-forward-in__dray0": "\t\tct state established,related counter accept\n"
    '\t\tiifname "dray0" counter accept comment "ICC"\n'
    '\t\tcounter drop comment "UNPUBLISHED PORT DROP"\n',
}
PEER_COMMAND = "route replace 10.192.4.0/23 via 10.192.4.0 dev dray-vx onlink src 10.192.2.1"
NEIGHBOUR_COMMAND = f"neighbour replace 10.192.4.0 lladdr {HARDWARE_TWO} dev dray-vx nud permanent"
CASES: dict[str, tuple[ObservedNetwork, list[str]]] = {
    "bridge-down": (with_link("dray0", is_up=False), ["link set dray0 up"]),
    "bridge-hardware": (
        with_link("dray0", mac_address="02:42:00:00:00:07"),
        ["link set dray0 address 02:42:0a:c0:02:01"],
    ),
    "strays": (
        replace(RIGHT, detached_veths=("veth1", "veth2")),
        [
            "link set veth1 master dray0 up", "link set veth1 type bridge_slave hairpin on",
            "link set veth2 master dray0 up", "link set veth2 type bridge_slave hairpin on",
        ],
    ),
    "bridge-address": (
        with_link("dray0", addresses=()), ["address replace 10.192.2.1/23 dev dray0"],
    ),
    "bridge-unfiltered": (
        with_link("dray0", link_options={}),
        ["link set dray0 type bridge nf_call_iptables 1"],
    ),
    "tunnel-size": (with_link("dray-vx", mtu=1500), ["link set dray-vx mtu 1450 up"]),
    "vip-route": (
        with_routes(lambda route: None if route.destination == "10.224.0.0/16" else route),
        ["route replace 10.224.0.0/16 dev dray0 src 10.192.2.1 metric 0"],
    ),
    "guard-routes": (
        with_routes(lambda route: None if route.destination == "10.192.0.0/11" else route),
        [
            "route replace unreachable 10.192.0.0/11 metric 9999",
            "route replace 10.192.0.0/11 dev dray0 src 10.192.2.1 metric 9998",
        ],
    ),
    "peer-route": (with_routes(lambda route: None if route == PEER_TWO else route), [PEER_COMMAND]),
    "peer-route-changed": (
        with_routes(lambda route: replace(route, gateway="") if route == PEER_TWO else route),
        [PEER_COMMAND],
    ),
    "peer-moved": (
        replace(RIGHT, tunnel_fdb={**RIGHT.tunnel_fdb, HARDWARE_TWO: "192.0.2.9"}), [END_COMMAND],
    ),
    "peer-neighbour": (
        replace(RIGHT, tunnel_neighbours={"10.192.6.0": HARDWARE_THREE}), [NEIGHBOUR_COMMAND],
    ),
    "peer-end": (replace(RIGHT, tunnel_fdb={HARDWARE_THREE: "192.0.2.3"}), [END_COMMAND]),
    "peer-gone": (
        replace(
            RIGHT,
            routes=(*ROUTES, replace(PEER_TWO, destination="10.192.8.0/23")),
            tunnel_neighbours={**RIGHT.tunnel_neighbours, "10.192.8.0": "02:42:0a:c0:08:00"},
            tunnel_fdb={**RIGHT.tunnel_fdb, "02:42:0a:c0:08:00": "192.0.2.4"},
        ),
        [
            "route delete 10.192.8.0/23 dev dray-vx",
            "neighbour delete 10.192.8.0 dev dray-vx",
            "fdb delete 02:42:0a:c0:08:00 dev dray-vx dst 192.0.2.4 self",
        ],
    ),
    "forwarding-off": (
        replace(RIGHT, sysctls={**RIGHT.sysctls, "net.ipv4.ip_forward": "0"}),
        ["net.ipv4.ip_forward=1"],
    ),
    "rule-of-an-earlier-release": (
        replace(RIGHT, user_rules=("-A DOCKER-USER -o dray0 -j ACCEPT",)),
        ["-D DOCKER-USER -o dray0 -j ACCEPT"],
    ),
    "table": (replace(RIGHT, is_nft_table_intact=False), [""]),
    "no-module": (replace(RIGHT, sysctls=REQUIRED_SYSCTLS), ["br_netfilter"]),
    "bridge-gone": (without_link("dray0"), ["link add dray0 type bridge"]),
    "no-docker-network": (replace(without_link("dray0"), docker_network=None), ["1450"]),
    "no-forwarding-for-a-new-network": (
        replace(without_link("dray0"), docker_network=None, sysctls={**RIGHT.sysctls, **OFF}),
        ["net.ipv4.ip_forward=1", "1450"],
    ),
    "other-options": (
        replace(RIGHT, docker_network=replace(DOCKER, masquerades=True)), ["dray", "1450"],
    ),
    "upgraded-engine": (replace(RIGHT, supports_nat_unprotected=True), ["dray", "1450"]),
    "containers-keep-an-older-network": (
        replace(RIGHT, supports_nat_unprotected=True, docker_network=IN_USE,
                raw_prerouting_rules=(DOCKER_DROP,)),
        [f"-t raw -I {RAW_RULE}"],
    ),
    "docker-drops-first": (
        replace(RIGHT, docker_network=IN_USE, raw_prerouting_rules=(DOCKER_DROP, f"-A {RAW_RULE}")),
        [f"-t raw -I {RAW_RULE}"],
    ),
    "an-older-network-and-nftables": (
        replace(RIGHT, docker_network=IN_USE, docker_chains=DOCKER_CHAINS),
        [
            "insert rule ip docker-bridges raw-PREROUTING "
            'iifname "dray-vx" ip daddr 10.192.2.0/23 accept',
            "insert rule ip docker-bridges filter-forward-in__dray0 accept",
        ],
    ),
    "firewall-closes-the-node": (
        replace(RIGHT, input_rules=("-A INPUT -j ufw-before-logging-input",)),
        [f"-I INPUT {rule}" for rule in INPUT_RULES],
    ),
}  # fmt: skip


def test_a_nat_unprotected_network_needs_no_raw_prerouting_rules() -> None:
    """Docker 28 and later leaves its containers to dray's filter, if the network says so."""
    for network in (
        replace(DOCKER, is_nat_unprotected=True),
        replace(DOCKER, is_nat_unprotected=True, running_containers=("a",)),
    ):
        observed = replace(
            RIGHT, docker_network=network, supports_nat_unprotected=True, raw_prerouting_rules=()
        )
        assert plan_network_repairs(CONFIG, observed) == RepairPlan()


@pytest.mark.parametrize("case", CASES)
def test_each_fault_gets_its_own_repair(case: str) -> None:
    """Each thing that is wrong is put right by its own steps, which say what is wrong."""
    observed, expected = CASES[case]
    found = plan_network_repairs(CONFIG, observed)
    assert commands(found) == expected
    assert all(step.problem for step in found.steps)
    assert not found.blocking_problems


PEER_COMMANDS = {PEER_COMMAND, NEIGHBOUR_COMMAND, END_COMMAND}


def test_a_lost_tunnel_is_made_again_with_all_its_entries() -> None:
    """What the kernel dropped with the interface is written again in the same pass."""
    found = commands(plan_network_repairs(CONFIG, without_link("dray-vx")))
    assert found[:2] == [TUNNEL_COMMAND, "link set dray-vx mtu 1450 up"]
    assert len(found) == 2 + 2 * len(PEER_COMMANDS)
    assert set(found) > PEER_COMMANDS


def test_a_down_tunnel_is_brought_up_and_gets_routes_but_no_fdb_entries_again() -> None:
    """The kernel drops routes and neighbours with a link that goes down, whatever was read."""
    found = commands(plan_network_repairs(CONFIG, with_link("dray-vx", is_up=False)))
    assert found[0] == "link set dray-vx mtu 1450 up"
    assert len(found) == 5
    assert set(found) > PEER_COMMANDS - {END_COMMAND}


@pytest.mark.parametrize(
    "changed",
    [
        {"link_options": {**TUNNEL, "port": "4789"}},
        {"link_options": {**TUNNEL, "local": "192.0.2.77"}},
        {"link_options": {**TUNNEL, "external": "true"}},
        {"link_options": {**TUNNEL, "gpe": "true"}},
        {"mac_address": "02:42:0a:c0:02:07"},
    ],
    ids=["port", "address", "form", "protocol", "hardware"],
)
def test_a_misconfigured_tunnel_is_recreated(changed: dict[str, object]) -> None:
    """With everything that belongs to it: the kernel drops it with the interface."""
    found = commands(plan_network_repairs(CONFIG, with_link("dray-vx", **changed)))
    assert found[:3] == [
        "link delete dray-vx", TUNNEL_COMMAND, "link set dray-vx mtu 1450 up",
    ]  # fmt: skip
    assert set(found) > PEER_COMMANDS


@pytest.mark.parametrize("flags", [{}, {"external": "false", "vnifilter": "false"}])
def test_the_tunnel_is_recognized_with_any_iproute2_release(flags: dict[str, str]) -> None:
    """From iproute2 6.4 on, flags that are off are said too."""
    assert (
        plan_network_repairs(CONFIG, with_link("dray-vx", link_options={**TUNNEL, **flags}))
        == RepairPlan()
    )


def test_after_boot_the_engine_network_is_created_first() -> None:
    """The engine's network first; everything else is planned once the bridge is there."""
    bare = ObservedNetwork({"eth0": LINKS["eth0"]}, ROUTES[:2], {}, is_nft_table_intact=False)
    assert [step.kind for step in plan_network_repairs(CONFIG, bare).steps] == [
        RepairStepKind.LOAD_KERNEL_MODULE, RepairStepKind.SYSCTL,
        RepairStepKind.CREATE_DOCKER_NETWORK,
    ]  # fmt: skip


def test_without_an_engine_the_rest_is_repaired() -> None:
    """While Docker is away its network waits; tunnel, filter and settings do not."""
    away = replace(without_link("dray0"), is_engine_reachable=False, docker_network=None)
    found = plan_network_repairs(CONFIG, replace(away, is_nft_table_intact=False))
    assert found.transient_problems
    assert RepairStepKind.REBUILD_NFT_TABLE in {step.kind for step in found.steps}
    running = replace(RIGHT, is_engine_reachable=False, docker_network=None)
    assert plan_network_repairs(CONFIG, running) == RepairPlan()


def test_the_tunnel_mtu_follows_the_host_interface() -> None:
    """A machine behind a smaller interface has a smaller tunnel; one in use keeps its network."""
    small = {**LINKS, "eth0": replace(LINKS["eth0"], mtu=1400)}
    found = plan_network_repairs(CONFIG, replace(RIGHT, links=small))
    assert commands(found) == ["dray", "1350"]
    used = replace(DOCKER, running_containers=("web",))
    found = plan_network_repairs(CONFIG, replace(RIGHT, links=small, docker_network=used))
    assert commands(found) == ["link set dray-vx mtu 1350 up"]


@pytest.mark.parametrize(
    ("config", "observed", "said"),
    [
        (replace(CONFIG, address="248.0.0.1"), RIGHT, "needs an encrypted cluster"),
        (replace(CONFIG, address="192.0.2.77"), RIGHT, "no interface of this host has"),
        (
            CONFIG,
            replace(RIGHT, routes=(*ROUTES, Route("10.200.0.0/16", "tun0"))),
            "10.200.0.0/16 (interface tun0) overlaps",
        ),
        (
            CONFIG,
            replace(
                RIGHT,
                docker_network=replace(
                    DOCKER, subnet="10.192.9.0/24", running_containers=("a", "b")
                ),
            ),
            "containers are attached to it (a, b): remove them",
        ),
        (CONFIG, with_link("dray0", kind="dummy"), "another program's dummy has the name dray0"),
    ],
    ids=["mesh", "address", "route", "subnet-in-use", "name-taken"],
)
def test_problems_that_need_an_operator_are_reported_without_changes(
    config: NetworkConfig, observed: ObservedNetwork, said: str
) -> None:
    """What dray cannot or must not put right is said, and nothing is touched."""
    found = plan_network_repairs(config, observed)
    assert found.steps == ()
    assert said in "; ".join(found.blocking_problems)


def test_a_peer_change_is_planned_without_inspecting_the_host() -> None:
    """One that moved, one that is gone and one that is new; the others are not touched."""
    own, two, three = CONFIG.peers
    moved = replace(two, address="192.0.2.9")
    new = NetworkPeer(node_id(4), "192.0.2.4", "10.192.8.0/23")
    steps = plan_peer_changes(CONFIG, replace(CONFIG, peers=(own, moved, new)))
    assert steps is not None
    assert {step.kind for step in steps} == {
        RepairStepKind.IP_COMMAND,
        RepairStepKind.BRIDGE_COMMAND,
    }
    hardware = "02:42:0a:c0:08:00"
    assert [step.command for step in steps] == [
        f"route delete {three.subnet} dev dray-vx",
        "neighbour delete 10.192.6.0 dev dray-vx",
        f"fdb delete {HARDWARE_THREE} dev dray-vx dst 192.0.2.3 self",
        f"neighbour replace 10.192.8.0 lladdr {hardware} dev dray-vx nud permanent",
        f"route replace {new.subnet} via 10.192.8.0 dev dray-vx onlink src {GATEWAY}",
        END_COMMAND.replace("192.0.2.2", moved.address),
        f"fdb replace {hardware} dev dray-vx dst 192.0.2.4 self permanent",
    ]
    assert plan_peer_changes(CONFIG, CONFIG) == ()


def test_removing_a_peer_keeps_a_subnet_that_another_peer_also_claims() -> None:
    """Of two peers that name one subnet, one goes: the other's entries are not taken along."""
    own, two, three = CONFIG.peers
    again = NetworkPeer(node_id(4), "192.0.2.4", three.subnet)
    both = replace(CONFIG, peers=(own, two, again, three))
    assert plan_peer_changes(both, CONFIG) == ()
    steps = plan_peer_changes(both, replace(CONFIG, peers=(own, two, again)))
    assert steps is not None
    assert [step.command for step in steps] == [
        f"fdb replace {HARDWARE_THREE} dev dray-vx dst 192.0.2.4 self permanent"
    ]


def test_a_low_path_mtu_is_locked_on_the_route_to_that_peer() -> None:
    """Only in the route to that peer, in full plans and in changes of peers."""
    mtus = {"10.192.4.0/23": 1350}
    assert commands(plan_network_repairs(CONFIG, RIGHT, mtus)) == [f"{PEER_COMMAND} mtu lock 1350"]
    routes = with_routes(lambda route: replace(route, mtu=1350) if route == PEER_TWO else route)
    assert plan_network_repairs(CONFIG, routes, mtus) == RepairPlan()
    assert commands(plan_network_repairs(CONFIG, routes)) == [PEER_COMMAND]
    alone = replace(CONFIG, peers=CONFIG.peers[:1])
    steps = plan_peer_changes(alone, CONFIG, mtus)
    assert steps is not None
    assert f"{PEER_COMMAND} mtu lock 1350" in [step.command for step in steps]


def test_an_address_or_subnet_change_needs_a_full_inspection() -> None:
    """A node that has another address or subnet is looked at as a whole."""
    for other in (replace(CONFIG, address="192.0.2.9"), replace(CONFIG, subnet="10.192.8.0/23")):
        assert plan_peer_changes(CONFIG, other) is None
