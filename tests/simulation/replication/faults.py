"""Draws the faults of a seed: many that overlap, or single ones with a known outcome."""

from __future__ import annotations

import asyncio

from tests.simulation.replication.node import SimNode
from tests.simulation.replication.world import LEADER, World, run_story

FAULTS_BEGIN_WITHIN_S = 45.0
FAILOVER_TIMEOUT_S = 20.0
MOVE_TIMEOUT_S = 30.0


async def cut_power(world: World, node: SimNode, duration_s: float) -> None:
    """Switch a node off and on."""
    node.power_off()
    await asyncio.sleep(duration_s)
    node.power_on()


async def reboot(world: World, node: SimNode, duration_s: float) -> None:
    """Shut a node down with a handover, and switch it on again."""
    await node.shut_down()
    await asyncio.sleep(duration_s)
    node.power_on()


async def kill_daemon(world: World, node: SimNode, duration_s: float) -> None:
    """Stop a node's daemon, but not its fence or its writer."""
    node.kill_daemon()
    await asyncio.sleep(duration_s)
    node.start_daemon()


async def isolate(world: World, node: SimNode, duration_s: float) -> None:
    """Cut all links of a node."""
    others = [LEADER, *(peer.name for peer in world.nodes.values())]
    await _cut(world, [x for o in others for x in ((node.name, o), (o, node.name))], duration_s)


async def drop_incoming(world: World, node: SimNode, duration_s: float) -> None:
    """Let a node send datagrams, but receive nothing."""
    links = [(peer.name, node.name) for peer in world.nodes.values()]
    await _cut(world, [*links, (node.name, LEADER)], duration_s)


async def cut_from_leader(world: World, node: SimNode, duration_s: float) -> None:
    """Let a node reach only its peers."""
    await _cut(world, [(node.name, LEADER)], duration_s)


async def cut_some_links(world: World, node: SimNode, duration_s: float) -> None:
    """Cut some directions of some links of a node."""
    others = [LEADER, *(peer.name for peer in world.nodes.values())]
    links = [link for other in others for link in ((node.name, other), (other, node.name))]
    await _cut(world, [link for link in links if world.rng.random() < 0.6], duration_s)


async def split_network(world: World, node: SimNode, duration_s: float) -> None:
    """Cut a node and one of its peers off from all others."""
    side = [node.name, world.rng.choice(list(world.nodes.values())).name]
    others = [LEADER, *(peer.name for peer in world.nodes.values() if peer.name not in side)]
    await _cut(world, [x for a in side for b in others for x in ((a, b), (b, a))], duration_s)


async def _cut(world: World, links: list[tuple[str, str]], duration_s: float) -> None:
    world.cuts.update(links)
    await asyncio.sleep(duration_s)
    world.cuts.subtract(links)


async def block_port(world: World, node: SimNode, duration_s: float) -> None:
    """Drop a node's lease datagrams."""
    node.is_port_blocked = True
    await asyncio.sleep(duration_s)
    node.is_port_blocked = False


async def fill_pool(world: World, node: SimNode, duration_s: float) -> None:
    """Leave a node no space for snapshots."""
    node.pool.is_full = True
    await asyncio.sleep(duration_s)
    node.pool.is_full = False


async def drain(world: World, node: SimNode, duration_s: float) -> None:
    """Drain a node, and activate it again."""
    world.set_drained(node, is_drained=True)
    await asyncio.sleep(duration_s)
    world.set_drained(node, is_drained=False)


async def change_leader(world: World, node: SimNode, duration_s: float) -> None:
    """Elect another leader; the old one may keep running, with or without the store."""
    old, is_killed = list(world.leaders), world.rng.random() < 0.5
    for leader in old:
        leader.way.is_cut |= world.rng.random() < 0.7
        if is_killed:
            world.stop_leader(leader)
    await asyncio.sleep(world.rng.uniform(0.0, 3.0))
    old = list(world.leaders)
    if not world.way.is_cut:
        world.elect()
        await asyncio.sleep(min(duration_s, 15.0))
    for leader in old:
        world.stop_leader(leader)


async def stop_store(world: World, node: SimNode, duration_s: float) -> None:
    """Make the store unreachable; after a long outage, there is a new term."""
    for way in (world.way, *(leader.way for leader in world.leaders)):
        way.is_cut = True
    await asyncio.sleep(min(duration_s, 10.0))
    if duration_s > 10.0:
        for leader in list(world.leaders):
            world.stop_leader(leader)
        await asyncio.sleep(duration_s - 10.0)
    for way in (world.way, *(leader.way for leader in world.leaders)):
        way.is_cut = False
    if not world.leaders:
        world.elect()


async def move(world: World, node: SimNode, duration_s: float) -> None:
    """Ask for a move to some node, twice."""
    for _ in range(2):
        for leader in world.leaders[-1:]:
            leader.move(world.rng.choice(list(world.nodes)))
        await asyncio.sleep(min(duration_s, 15.0))


async def lose_and_recover(world: World, node: SimNode, duration_s: float) -> None:
    """Lose a node, and ask for a manual recovery."""
    world.loop.call_later(5.0, lambda: [leader.recover() for leader in world.leaders[-1:]])
    await world.rng.choice((cut_power, isolate))(world, node, duration_s + 5.0)


async def change_file(world: World, node: SimNode, duration_s: float) -> None:
    """Deploy another `copies` or `volume_loss`."""
    if world.rng.random() < 0.5:
        world.copies = world.rng.choice((1, 2, 3))
    else:
        world.loss_max_s = world.rng.choice((0.0, 30.0, 60.0))
    world.deploy()


FAULTS = (
    *(cut_power, cut_power, isolate, isolate, cut_some_links, split_network, kill_daemon),
    *(block_port, fill_pool, drain, drain, change_leader, change_leader, stop_store),
    *(move, move, lose_and_recover, change_file, reboot),
)


async def play_overlapping_faults(world: World) -> None:
    """Let faults overlap, on unreliable links; then everything must be repaired."""
    rng = world.rng
    await world.start()

    async def inject(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        node = rng.choice((world.checker.home, rng.choice(list(world.nodes.values()))))
        fault = rng.choice(FAULTS)
        duration_s = rng.uniform(*rng.choice(((0.2, 4.0), (8.0, 16.0), (16.0, 45.0))))
        if world.failover_delay_s is None:  # its leases last about twice as long
            duration_s *= 2
        world.trace("FAULT", fault.__name__, node.name, f"for {duration_s:.1f} s")
        await fault(world, node, duration_s)
        world.checker.check_disks()

    world.datagram_loss = rng.choice((0.0, 0.1, 0.4))
    world.relay_fault_rate = rng.choice((0.0, 0.01, 0.04))
    _set_store_quality(world, rng.choice((0.004, 0.1, 0.4)), rng.choice((0.0, 0.1, 0.3)))
    count = rng.randint(3, 8)
    await asyncio.gather(*(inject(rng.uniform(0.0, FAULTS_BEGIN_WITHIN_S)) for _ in range(count)))
    world.trace("the faults end")
    world.datagram_loss = world.relay_fault_rate = 0.0
    _set_store_quality(world, 0.004, 0.0)
    await world.settle()


async def play_faults_with_defaults(world: World) -> None:
    """Let faults overlap, with continuous replication and extended leases."""
    world.use_defaults()
    await play_overlapping_faults(world)


def _set_store_quality(world: World, latency_s: float, fault_rate: float) -> None:
    for way in (world.way, *(leader.way for leader in world.leaders)):
        way.latency_s, way.fault_rate = latency_s, fault_rate


async def play_single_faults(world: World) -> None:
    """Let each fault meet a healthy cluster: the writer keeps running, fails over, or moves."""
    rng, checker = world.rng, world.checker
    world.loss_max_s, world.datagram_loss = 60.0, 0.02
    world.datagram_delay_max_s = 3.0  # a late renewal delays the failover by as much
    await world.start()
    for _ in range(2):
        home = checker.home
        other = rng.choice([node for node in world.nodes.values() if node is not home])
        fault, node, timeout_s = rng.choice(
            (
                *((fault, home, 0.0) for fault in (stop_store, change_leader, kill_daemon)),
                *((fault, other, 0.0) for fault in (cut_power, isolate, block_port, kill_daemon)),
                *((fault, home, FAILOVER_TIMEOUT_S) for fault in (cut_power, isolate)),
                (drain, home, MOVE_TIMEOUT_S),
            )
        )
        world.trace("FAULT", fault.__name__, node.name)
        checker.may_writer_stop = bool(timeout_s)
        injection = asyncio.create_task(fault(world, node, timeout_s or rng.uniform(12.0, 45.0)))
        if timeout_s:
            await wait_for_takeover(world, timeout_s)
        await injection
        await world.settle()


async def wait_for_takeover(world: World, timeout_s: float) -> None:
    """Wait until the writer runs on another node."""
    checker, old = world.checker, world.checker.home
    await world.wait_for(
        lambda: "" if checker.home is not old and checker.home.started_s else "no takeover",
        timeout_s,
    )


def run_seed(seed: int) -> World:
    """Run the world of a seed."""
    if seed % 5 == 4:
        return run_story(seed, play_faults_with_defaults)
    return run_story(seed, play_single_faults if seed % 5 == 0 else play_overlapping_faults)
