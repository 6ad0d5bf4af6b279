"""`dray daemon` keeps a host's daemons running, and other commands can start and stop them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dray.host.layout import HostLayout
from dray.host.supervision.control import (
    send_control_request,
)
from dray.host.supervision.daemons import DAEMON_STOP_ORDER, Daemon, Program
from dray.host.supervision.foreground import run_daemons
from dray.host.supervision.processes import DRAY
from dray.host.supervision.services import ForegroundServiceManager, control_socket_path
from dray.host.supervision.supervisor import ProcessSupervisor
from dray.utils.backoff import Backoff
from tests.support.deadlines import HANG_TIMEOUT_S

NO_RELEASE = Path("/nonexistent/bin/python")
QUICK = Backoff(first_s=0.01, max_s=0.02)
# Stands for etcd: tells of its start and end, with its process id.
WAITS = """#!{python}
import os, pathlib, signal, sys
def tell(what):
    with open({told!r}, "a") as file:
        file.write(f"{{what}} {{os.getpid()}}\\n")
def end(*_):
    tell("end")
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
tell("start")
while True:
    signal.pause()
"""


class Machine:
    """A machine with an etcd that does nothing, on which `dray daemon` runs."""

    def __init__(self, root: Path) -> None:
        self.layout = HostLayout(root)
        self.services = ForegroundServiceManager(self.layout)
        self.told = root / "told"
        self.said = root / "said"
        (root / "run").mkdir()
        (root / "bin").mkdir()
        self.layout.settings_directory.mkdir(parents=True)
        program = root / "bin/etcd"
        program.write_text(WAITS.format(python=sys.executable, told=str(self.told)))
        program.chmod(0o755)

    async def get_etcd(self) -> None:
        """Write the settings that etcd has on a manager."""
        await asyncio.to_thread(self.layout.etcd_settings_file.touch)

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run `dray daemon` until the block ends, and wait for its clean end."""
        environment = os.environ | {"PATH": f"{self.layout.root}/bin:{os.environ['PATH']}"}
        with await asyncio.to_thread(self.said.open, "ab") as said:
            process = await asyncio.create_subprocess_exec(
                *DRAY, "daemon", "--root", str(self.layout.root), stdout=said, stderr=said,
                env=environment,
            )  # fmt: skip
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                assert await process.wait() == 0

    async def events(self, count: int) -> list[str]:
        """Return what its etcd has told, once it has told so much: words, without process ids."""
        return [line.split()[0] for line in await lines(self.told, count)]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """Return a machine without any daemon."""
    return Machine(tmp_path)


async def lines(path: Path, count: int) -> list[str]:
    """Return the lines of a file once there are so many."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(found := await asyncio.to_thread(_read, path)) < count:
            await asyncio.sleep(0.01)
    return found


def _read(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


async def test_a_daemon_starts_once_it_has_settings(machine: Machine) -> None:
    """`dray init` in another terminal is noticed, and Ctrl-C ends what was started."""
    async with machine.run():
        (said,) = await lines(machine.said, 1)
        assert "not in a cluster yet" in said
        await machine.get_etcd()
        assert await machine.events(1) == ["start"]
    assert await machine.events(2) == ["start", "end"]
    assert "containers keep running" in (await lines(machine.said, 1))[-1]


async def test_the_control_socket_is_open_before_the_first_message(machine: Machine) -> None:
    """A script may run `dray init` as soon as the message suggests it."""

    class Connected(Exception):
        pass

    def connect(_message: str) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.setblocking(False)
            connection.connect(str(control_socket_path(machine.layout)))
        raise Connected

    with pytest.raises(Connected):
        await run_daemons(machine.layout, connect)


async def test_a_daemon_starts_after_the_data_directory_was_removed(machine: Machine) -> None:
    """`dray join` after `dray leave`, which removes the logs too, under the same `dray daemon`."""
    async with machine.run():
        await lines(machine.said, 1)
        await asyncio.to_thread(shutil.rmtree, machine.layout.data_directory)
        await machine.get_etcd()
        assert await machine.events(1) == ["start"]


async def test_an_exited_daemon_is_restarted(machine: Machine) -> None:
    """However it ended; the person is told."""
    await machine.get_etcd()
    async with machine.run():
        (started,) = await lines(machine.told, 1)
        os.kill(int(started.split()[1]), signal.SIGKILL)
        assert await machine.events(2) == ["start", "start"]
        assert any(
            "etcd       exited with status -9" in line for line in await lines(machine.said, 2)
        )


async def test_control_requests_restart_stop_and_start_a_supervised_daemon(
    machine: Machine,
) -> None:
    """Who stops one may delete its data: it has ended, and stays away until it is wanted again."""
    await machine.get_etcd()
    async with machine.run():
        assert await machine.events(1) == ["start"]
        assert await machine.services.is_supervisor_running()
        assert await machine.services.describe_failure("etcd") == ""
        await machine.services.restart("etcd")
        assert await machine.events(3) == ["start", "end", "start"]
        await machine.services.stop("etcd")
        assert await machine.events(4) == ["start", "end", "start", "end"]
        assert await machine.services.describe_failure("etcd")
        await machine.services.stop("node")  # which this machine never had
        await machine.services.start("etcd")
        assert (await machine.events(5))[4:] == ["start"]


async def test_the_supervisor_survives_requests_for_daemons_it_does_not_know(
    machine: Machine,
) -> None:
    """It keeps running through an upgrade, whose release may have more daemons."""
    path = control_socket_path(machine.layout)
    async with machine.run():
        await lines(machine.said, 1)
        assert await send_control_request(path, "restart of-tomorrow") == ""
        await machine.services.restart("docker-api")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not await asyncio.to_thread(
                (machine.layout.root / "run/dray/docker.sock").exists
            ):
                await asyncio.sleep(0.01)


async def test_without_a_supervisor_the_failure_message_suggests_dray_daemon(
    machine: Machine,
) -> None:
    """A machine can be set up before somebody starts `dray daemon`; an error then names it."""
    services = machine.services
    assert not await services.is_supervisor_running()
    for act in (services.start, services.restart, services.stop):
        await act("node")
    assert "run `dray daemon`" in await services.describe_failure("node")


async def test_a_second_supervisor_is_refused(machine: Machine) -> None:
    """A second one would start everything twice; systemd counts as one."""
    command = (*DRAY, "daemon", "--root", str(machine.layout.root))
    async with machine.run():
        await lines(machine.said, 1)
        assert "another `dray daemon`" in await _refused(*command)
    await asyncio.to_thread((machine.layout.root / "run/systemd/system").mkdir, parents=True)
    assert "systemd runs the daemons" in await _refused(*command)


async def _refused(*command: str) -> str:
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    _, said = await process.communicate()
    assert process.returncode == 1
    return said.decode()


async def test_the_scheduler_stops_first_and_etcd_last(machine: Machine) -> None:
    """The scheduler first, so that the node finds the next leader; etcd last."""
    await machine.get_etcd()
    root = machine.layout.root
    daemons = [
        Daemon(name, (str(root / "bin/etcd"),), machine.layout.etcd_settings_file, NO_RELEASE)
        for name in ("etcd", "scheduler", "node")
    ]
    said: list[str] = []
    supervisor = ProcessSupervisor(daemons, root, said.append, random.Random(1), QUICK)
    following = asyncio.create_task(supervisor.run_forever())
    assert await machine.events(3) == ["start"] * 3
    following.cancel()
    await asyncio.wait({following})
    await supervisor.stop_all(first=DAEMON_STOP_ORDER)
    ends = [name for name in DAEMON_STOP_ORDER if name != "docker-api"]
    assert [line.split()[0] for line in said] == ["etcd", "scheduler", "node", *ends]


# Answers everybody who waits, and ends.
ASKED = """#!{python}
import os, socket, sys
listener = socket.socket(fileno=int(sys.argv[2]))
listener.settimeout(0)
try:
    while True:
        listener.accept()[0].sendall(str(os.getpid()).encode())
except BlockingIOError:
    pass
"""


async def test_an_on_demand_daemon_starts_on_a_connection(tmp_path: Path) -> None:
    """Its socket is the same file for all its lives, since containers have mounted it."""

    async def ask() -> bytes:
        reader, writer = await asyncio.open_unix_connection(path)
        try:
            return await reader.read()
        finally:
            writer.close()

    program, path, said = tmp_path / "asked", tmp_path / "run/api.sock", list[str]()
    await asyncio.to_thread(program.write_text, ASKED.format(python=sys.executable))
    await asyncio.to_thread(program.chmod, 0o755)
    daemon = Daemon("api", (str(program),), program, NO_RELEASE, activation_sockets=(path,))
    supervisor = ProcessSupervisor([daemon], tmp_path, said.append, random.Random(1), QUICK)
    following = asyncio.create_task(supervisor.run_forever())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while await supervisor.describe_failure("api"):  # until it listens
            await asyncio.sleep(0.01)
        made = (await asyncio.to_thread(path.stat)).st_ino
        assert not said
        first = await ask()
        assert first.isdigit()
        await supervisor.restart("api")
        assert await ask() != first
    assert (await asyncio.to_thread(path.stat)).st_ino == made
    await supervisor.stop("api")
    assert not await asyncio.to_thread(path.exists)
    following.cancel()
    await asyncio.wait({following})


async def test_a_daemon_whose_program_is_missing_is_retried_and_reported(tmp_path: Path) -> None:
    """It is tried again and again: somebody may install it."""
    said: list[str] = []
    daemon = Daemon("etcd", ("no-such-etcd",), tmp_path, NO_RELEASE)
    supervisor = ProcessSupervisor([daemon], tmp_path, said.append, random.Random(1), QUICK)
    following = asyncio.create_task(supervisor.run_forever())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while sum("no-such-etcd" in line for line in said) < 2:
            await asyncio.sleep(0.01)
    assert "no-such-etcd" in await supervisor.describe_failure("etcd")
    following.cancel()
    await asyncio.wait({following})
    await supervisor.stop_all(first=DAEMON_STOP_ORDER)


async def test_after_a_trial_command_crashes_the_regular_command_is_started(tmp_path: Path) -> None:
    """After its crash the program's own command runs again."""
    said: list[str] = []
    program = Program("node", ("sleep", "600"))
    supervisor = ProcessSupervisor([program], tmp_path, said.append, random.Random(1), QUICK)
    try:
        pid = await supervisor.restart_on_trial("node", "false")
        assert pid > 0
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not any("exited with status 1" in line for line in said[:-1]):
                await asyncio.sleep(0.01)
        assert said[-1].split() == ["node", "started"]
    finally:
        await supervisor.stop_all()
