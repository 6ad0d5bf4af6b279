"""The library that comes with `nft` does what the tool does. In a network of its own."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import ipaddress
import os
import signal
import socket
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from dray.errors import DeadlineExceeded, FailedPrecondition
from dray.machine.tools import CommandFailed
from dray.node.network.core.check_triggers import BRIDGE_JOIN_TIMEOUT_S
from dray.node.network.core.table.isolation import TaskFirewallInfo, build_isolation_entries
from dray.node.network.core.table.state import NftEntry, NftTableState
from dray.node.network.linux import nft
from dray.node.network.linux.firewall import Firewall, restore_half_closed_timeout
from dray.node.network.linux.kernel_events import NetworkWatcher
from dray.node.network.linux.nft import NftClient
from tests.lab.inside import CLONE_NEWNET, unshare
from tests.lab.wait import wait_for
from tests.unit.node.network.builders import LAYOUT

TABLE = "table ip mine { set held { type ipv4_addr; }; }"


@pytest.fixture
def inside() -> Iterator[ThreadPoolExecutor]:
    """Yield a thread with a network of its own."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(unshare, CLONE_NEWNET).result()
        yield thread


def test_a_transaction_that_fails_changes_nothing(inside: ThreadPoolExecutor) -> None:
    """What nftables says is told, and the connection goes on; a listing has elements or not."""

    def do() -> None:
        kernel = NftClient()
        kernel.run_transaction(TABLE)
        kernel.run_transaction("add element ip mine held { 192.0.2.1 }")
        with pytest.raises(CommandFailed, match="No such file or directory"):
            kernel.run_transaction(
                "add element ip mine held { 192.0.2.2 }\n"
                "delete element ip mine held { 192.0.2.3 }\n"
            )
        with pytest.raises(CommandFailed, match="syntax error"):
            kernel.run_transaction("add nonsense")
        assert "elements = { 192.0.2.1 }" in kernel.run_list_command("list table ip mine")
        assert "elements" not in kernel.run_list_command("list ruleset ip", with_elements=False)
        assert "set held" in kernel.run_list_command("list ruleset ip", with_elements=False)

    inside.submit(do).result()


def test_a_client_sees_a_table_deleted_and_recreated_by_another_client(
    inside: ThreadPoolExecutor,
) -> None:
    """Somebody else deletes the table and makes it again: nobody goes by what it was."""

    def do() -> None:
        first, second = NftClient(), NftClient()
        first.run_transaction(TABLE)
        first.run_transaction("add element ip mine held { 192.0.2.1 }")
        second.run_transaction("delete table ip mine")
        with pytest.raises(CommandFailed, match="No such file or directory"):
            first.run_transaction("add element ip mine held { 192.0.2.2 }")
        second.run_transaction(TABLE)
        first.run_transaction("add element ip mine held { 192.0.2.3 }")
        assert "elements = { 192.0.2.3 }" in second.run_list_command("list table ip mine")

    inside.submit(do).result()


def test_leaving_restores_the_timeout_of_half_closed_connections(inside, tmp_path) -> None:
    """That holds after a restart of the daemon too, but an administrator's later value stays."""
    setting = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")

    def do() -> None:
        for _ in range(2):
            with contextlib.closing(Firewall(tmp_path)) as firewall:
                firewall.rebuild_table(NftTableState(LAYOUT))
        assert int(setting.read_text()) == 3600
        restore_half_closed_timeout(tmp_path)
        assert int(setting.read_text()) == 60
        setting.write_text("7200")
        restore_half_closed_timeout(tmp_path)
        assert int(setting.read_text()) == 7200

    inside.submit(do).result()


def test_a_flushed_chain_is_detected_and_a_rebuild_restores_the_table(
    inside: ThreadPoolExecutor,
) -> None:
    """A changed element leaves it whole; without a chain's rules it is not; a new one is."""

    def do() -> None:
        firewall, tables = Firewall(), NftTableState(LAYOUT)
        assert not firewall.table_exists()
        firewall.rebuild_table(tables)
        tables.set_owner_entries(
            "peers", {NftEntry("peers", "192.0.2.1"): "", NftEntry("known", "10.192.4.1"): ""}
        )
        firewall.update_table(tables)
        assert firewall.is_table_intact()
        assert firewall.list_tunnel_peers() == {"192.0.2.1"}
        NftClient().run_transaction("flush chain ip dray forward")
        assert not firewall.is_table_intact()
        firewall.rebuild_table(tables)
        assert firewall.is_table_intact()
        assert "10.192.4.1" in firewall.list_table()

    inside.submit(do).result()


def test_new_connections_to_a_sleeping_container_are_dropped_and_reported_once(
    inside: ThreadPoolExecutor,
) -> None:
    """The first packet is told once; where nothing answers it is dropped as well."""

    def do() -> None:
        for command in (
            "link add dray0 type bridge",
            f"address add {LAYOUT.gateway_cidr} dev dray0",
            "link set dray0 up",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        address = str(ipaddress.ip_address(LAYOUT.gateway) + 4)
        firewall, tables = Firewall(), NftTableState(LAYOUT)
        firewall.rebuild_table(tables)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"x", (address, 80))
            assert firewall.take_addresses_with_new_connections() == frozenset()
            watched = {NftEntry("watched", address): "", NftEntry("held", address): ""}
            tables.set_owner_entries("watched", watched)
            firewall.update_table(tables)
            with pytest.raises(PermissionError):  # so the kernel says that it was dropped
                client.sendto(b"x", (address, 81))
            assert firewall.take_addresses_with_new_connections() == {address}
            assert firewall.take_addresses_with_new_connections() == frozenset()
            tables.set_owner_entries("watched", {NftEntry("watched", address): ""})
            firewall.update_table(tables)
            client.sendto(b"x", (address, 82))
            assert firewall.take_addresses_with_new_connections() == {address}

    inside.submit(do).result()


def test_a_packet_from_the_same_bridge_to_a_sleeping_container_is_reported(
    inside: ThreadPoolExecutor,
) -> None:
    """Also where bridged packets pass nftables: then nobody forwards them."""
    gateway, vip = ipaddress.ip_address(LAYOUT.gateway), "10.224.0.9"
    neighbour, sleeper = f"{gateway + 3}/23", str(gateway + 4)

    def ip(*words: str) -> None:
        subprocess.run(["ip", *words], check=True)

    def do() -> None:
        with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as container:
            own, its = Path("/proc/thread-self/ns/net"), Path(f"/proc/{container.pid}/ns/net")
            wait_for(lambda: its.readlink() != own.readlink(), "the container has a network")
            ip("link", "add", "dray0", "type", "bridge")
            ip("address", "add", LAYOUT.gateway_cidr, "dev", "dray0")
            ip("link", "set", "dray0", "up")
            ip("link", "add", "v0", "type", "veth", "peer", "eth0", "netns", str(container.pid))
            ip("link", "set", "v0", "master", "dray0", "up")
            enter = ["nsenter", f"--net={its}", "sh", "-c"]
            addressed = f"ip address add {neighbour} dev eth0 && ip link set eth0 up"
            subprocess.run(
                [*enter, f"{addressed} && ip route add default via {gateway}"], check=True
            )
            firewall, tables = Firewall(), NftTableState(LAYOUT)
            firewall.rebuild_table(tables)
            tables.set_owner_entries(
                "watched", {NftEntry("watched", sleeper): "", NftEntry("held", sleeper): ""}
            )
            firewall.update_table(tables)
            translate = f"type nat hook prerouting priority -105; ip daddr {vip} dnat to {sleeper}"
            NftClient().run_transaction(f"table ip mine {{ chain translate {{ {translate}; }}; }}")
            said = f"echo x >/dev/udp/{vip}/80"
            subprocess.run([*enter[:2], "bash", "-c", said], check=True)
            wait_for(
                lambda: firewall.take_addresses_with_new_connections() == {sleeper},
                "the packet was seen",
            )

    inside.submit(do).result()


def test_the_watcher_ignores_own_nftables_changes_but_sees_other_processes(
    inside: ThreadPoolExecutor,
) -> None:
    """What this process does to nftables is nothing to look at; what another one does is."""

    async def watch(kernel: NftClient) -> None:
        with NetworkWatcher(kernel.is_own_netlink_port) as changes:
            await asyncio.to_thread(
                kernel.run_transaction, "add element ip mine held { 192.0.2.1 }"
            )
            for _ in range(5):  # what was told is read in the next turn of the loop
                await asyncio.sleep(0)
            assert not changes.has_changes
            other = await asyncio.create_subprocess_exec("nft", "flush set ip mine held")
            async with asyncio.timeout(10):
                assert await other.wait() == 0
                while not changes.has_changes:
                    await asyncio.sleep(0)

    def do() -> None:
        kernel = NftClient()
        kernel.run_transaction(TABLE)
        asyncio.run(watch(kernel))

    inside.submit(do).result()


def test_the_watcher_ignores_short_lived_veths_but_sees_other_link_changes(
    inside: ThreadPoolExecutor,
) -> None:
    """One whose interface stays outside the bridge does, and so does any other interface."""

    async def ip(*commands: str) -> None:
        tool = await asyncio.create_subprocess_exec("ip", "-batch", "-", stdin=subprocess.PIPE)
        await tool.communicate("\n".join(commands).encode())
        assert tool.returncode == 0

    async def is_told(changes: NetworkWatcher, within_s: float) -> bool:
        loop = asyncio.get_running_loop()
        begin_s = loop.time()
        await changes.wait_for_change(within_s)
        return loop.time() - begin_s < within_s

    def pair(name: str) -> tuple[str, ...]:
        joins = (f"link set {each} master bridge1" for each in (name, f"{name}in"))
        return (f"link add {name} type veth peer name {name}in", *joins)

    async def watch() -> None:
        await ip("link add bridge1 address 02:00:00:00:00:01 type bridge", *pair("veth0"))
        with NetworkWatcher(lambda port: False) as changes:
            await ip(*pair("veth1"), "link delete veth1")
            assert not await is_told(changes, 2 * BRIDGE_JOIN_TIMEOUT_S)
            await ip("link set veth0 nomaster")
            assert await is_told(changes, 10)
            await ip("link set lo mtu 1400")
            assert await is_told(changes, 10)

    inside.submit(lambda: asyncio.run(watch())).result()


BIG = "".join(
    f"add element ip mine held {{ 10.{number // 250}.{number % 250}.1 }}\n"
    for number in range(9_999)
)


def stopped(kernel: NftClient) -> int:
    """Stop the process that has the library, so that it does nothing of what it is told."""
    pid = kernel.helper_pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    return pid


def told(thread: ThreadPoolExecutor, call: Callable[[], None], kernel: NftClient) -> Future[None]:
    """Call in a thread; return once the process that has the library has begun to be told."""
    telling = thread.submit(call)
    child = kernel._child
    assert child is not None

    def waits_to_be_read() -> bool:
        unread = fcntl.ioctl(child._socket, termios.TIOCOUTQ, b"\0\0\0\0")
        return int.from_bytes(unread, sys.byteorder) > 0

    wait_for(waits_to_be_read, "a request is on its way", deadline_s=30)
    return telling


def is_gone(pid: int) -> bool:
    """Return whether a process has ended."""
    return not Path(f"/proc/{pid}").exists()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGABRT])
def test_a_helper_exit_during_a_call_is_an_error(
    inside: ThreadPoolExecutor, number: signal.Signals
) -> None:
    """The daemon lives on, the error says what ended, and the next call has a new process."""
    kernel = NftClient()
    inside.submit(kernel.run_transaction, TABLE).result()
    pid = stopped(kernel)
    telling = told(inside, lambda: kernel.run_transaction(BIG), kernel)
    os.kill(pid, number)
    os.kill(pid, signal.SIGCONT)
    with pytest.raises(
        CommandFailed, match=rf"helper process terminated by {number.name}"
    ) as refused:
        telling.result()
    assert refused.value.retryable
    inside.submit(kernel.run_transaction, BIG).result()
    assert "10.39.248.1" in inside.submit(kernel.run_list_command, "list table ip mine").result()
    kernel.close()


def test_an_exited_helper_is_replaced(inside: ThreadPoolExecutor) -> None:
    """Nobody notices but for the time, and what the new one changes is own as well."""
    kernel = NftClient()
    inside.submit(kernel.run_transaction, TABLE).result()
    pid, before = kernel.helper_pid, kernel._netlink_ports
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    assert os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT) is not None
    inside.submit(kernel.run_transaction, "add element ip mine held { 192.0.2.1 }").result()
    assert kernel.helper_pid != pid
    assert kernel._netlink_ports
    assert kernel._netlink_ports != before
    kernel.close()


def test_an_unresponsive_helper_is_killed(
    inside: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the limit of the tools; what it was told may or may not have been done."""
    kernel = NftClient()
    inside.submit(kernel.run_transaction, TABLE).result()
    pid = stopped(kernel)
    monkeypatch.setattr(nft, "TOOL_TIMEOUT_S", 0.05)
    with pytest.raises(DeadlineExceeded, match=r"nft timed out after 0\.05 s"):
        inside.submit(kernel.run_transaction, BIG).result()
    assert is_gone(pid)
    monkeypatch.undo()
    assert "set held" in inside.submit(kernel.run_list_command, "list table ip mine").result()
    kernel.close()


def test_a_table_is_repaired_when_the_helper_dies_during_an_update(
    inside: ThreadPoolExecutor,
) -> None:
    """A change that nobody knows the fate of is followed by the whole table."""
    firewall, tables = Firewall(), NftTableState(LAYOUT)
    inside.submit(firewall.rebuild_table, tables).result()
    tables.set_owner_entries(
        "peers", {NftEntry("peers", "192.0.2.1"): "", NftEntry("known", "10.192.4.1"): ""}
    )
    pid = stopped(firewall._nft)
    changing = told(inside, lambda: firewall.update_table(tables), firewall._nft)
    os.kill(pid, signal.SIGKILL)
    changing.result()
    assert inside.submit(firewall.list_tunnel_peers).result() == {"192.0.2.1"}
    assert inside.submit(firewall.is_table_intact).result()
    assert tables.render_update_transaction() == ""
    firewall.close()


def test_the_kernel_deletes_a_networks_chains_and_sets_with_their_last_elements(inside):
    """In one transaction; a refused one would replace the whole table."""

    def do() -> None:
        firewall, tables, kernel = Firewall(), NftTableState(LAYOUT), NftClient()
        firewall.rebuild_table(tables)
        empty = firewall.list_table()
        task = TaskFirewallInfo("10.192.2.2", "02:42:00:00:00:01", ("a", "b"), True)
        for is_running in (True, False):
            entries = build_isolation_entries(task, tables) if is_running else {}
            tables.set_owner_entries("task", entries)
            kernel.run_transaction(tables.render_update_transaction())
            tables.mark_written()
            assert ("set net_" in firewall.list_table()) == is_running
        assert firewall.list_table() == empty
        kernel.close()
        firewall.close()

    inside.submit(do).result()


def test_close_aborts_a_pending_call(inside: ThreadPoolExecutor) -> None:
    """A daemon that ends waits a second for a kernel that does not answer, not thirty."""
    kernel = NftClient()
    inside.submit(kernel.run_transaction, TABLE).result()
    pid = stopped(kernel)
    telling = told(inside, lambda: kernel.run_transaction(BIG), kernel)
    kernel.close()
    with pytest.raises(CommandFailed):
        telling.result()
    assert is_gone(pid)


DAEMON = """
import time
from dray.node.network.linux.nft import NftClient
kernel = NftClient()
kernel.run_list_command("list tables")
print(kernel.helper_pid, flush=True)
time.sleep(600)
"""


def test_the_helper_ignores_stop_signals_but_exits_with_the_daemon(
    inside: ThreadPoolExecutor,
) -> None:
    """Ctrl-C and a service manager reach both: the daemon still withdraws. Then it ends, too."""
    argv = [sys.executable, "-P", "-c", DAEMON]
    daemon = inside.submit(subprocess.Popen, argv, stdout=subprocess.PIPE).result()
    assert daemon.stdout is not None
    pid = int(daemon.stdout.readline())
    try:
        status = Path(f"/proc/{pid}/status").read_text().splitlines()
        [ignored] = [int(line.split()[1], 16) for line in status if line.startswith("SigIgn")]
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            assert ignored & 1 << number - 1, number.name
    finally:
        daemon.kill()
        daemon.communicate()
    wait_for(lambda: is_gone(pid), "the process ends with its daemon", deadline_s=30)


def test_a_missing_library_names_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    """The refusal names the package."""
    monkeypatch.setattr(nft, "_LIBRARY", "libnftables.so.none")
    kernel = NftClient()
    with pytest.raises(FailedPrecondition) as refused:
        kernel.run_list_command("list ruleset")
    assert "nftables" in refused.value.hint
    kernel.close()


def list_with_handles():
    """Return the lines of the rule set; a handle changes when its object is made again."""
    return subprocess.check_output(["nft", "-a", "list", "ruleset"], text=True).splitlines()


@pytest.mark.parametrize(
    ("change", "keeps_hooks"),
    [
        ("add element ip dray peers { 192.0.2.9 }", True),
        ("add chain ip dray other { type filter hook input priority 0; policy drop; }", True),
        ("chain ip dray forward { policy drop; }", True),
        ("add counter ip dray other", False),
        ("add table ip dray { flags dormant; }", False),
        (
            "flush chain ip dray output; delete chain ip dray output; "
            "add chain ip dray output { type filter hook output priority 9; }",
            False,
        ),
    ],
)
def test_rebuild_table_restores_the_content_and_keeps_hooks_where_possible(
    inside, change, keeps_hooks
):
    """Deleting a hook drops packets, so it is the last resort; the content is always restored."""

    def do():
        firewall, tables = Firewall(), NftTableState(LAYOUT)
        firewall.rebuild_table(tables)
        content = sorted(firewall.list_table().split())
        (hook,) = [line for line in list_with_handles() if "chain raw {" in line]
        table = list_with_handles()[0]
        subprocess.run(["nft", change], check=True)
        firewall.rebuild_table(tables)
        assert sorted(firewall.list_table().split()) == content
        assert ({table, hook} <= set(list_with_handles())) == keeps_hooks
        firewall.close()

    inside.submit(do).result()


@pytest.mark.parametrize(
    ("deletion", "is_wireguard"),
    [
        ("rule delete priority 77", True),
        ("route flush table 7778", True),
        ("link delete dray-wg0", True),
        ("rule delete priority 100", False),
        ("link delete other", False),
    ],
)
def test_a_deletion_of_wireguard_routing_is_noticed(inside, deletion, is_wireguard):
    """Every deletion causes a check, but only these skip its backoff."""
    setup = """
        link add dray-wg0 type bridge
        link add other type bridge
        rule add priority 77 lookup 7777
        rule add priority 100 lookup 52
        route add unreachable default table 7778
    """

    async def watch():
        with NetworkWatcher(lambda _: False) as changes:
            noticed = asyncio.create_task(changes.wait_for_wireguard_deletion())
            process = await asyncio.create_subprocess_exec("ip", *deletion.split())
            assert await process.wait() == 0
            await changes.wait_for_change(30)
            await asyncio.wait([noticed], timeout=30 if is_wireguard else 0)
            assert noticed.done() == is_wireguard
            noticed.cancel()

    def do():
        subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
        asyncio.run(watch())

    inside.submit(do).result()
