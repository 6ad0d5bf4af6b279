"""How are several machines made, used from outside, and ended?"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.lab.bundle import build_bundle
from tests.lab.cache import made_once
from tests.lab.errors import LabError
from tests.lab.wait import wait_for
from tests.vms.laptop import Laptop
from tests.vms.machine import Machine
from tests.vms.network import NAME, Network
from tests.vms.root_filesystem import BareRoot, PipRoot
from tests.vms.shared_kernel_machine import Contained
from tests.vms.slow_motion_clock import Clock

__all__ = ["LAPTOP", "Machines", "build_bundle"]

FOLDER: Final = Path("/var/tmp", NAME)  # noqa: S108 - disks of gigabytes, for root alone
LAPTOP: Final = FOLDER / "laptop"  # the home directory of the user outside
COMMAND_LIMIT_S: Final = 7200  # emulated machines install Docker and dray in one command
SHUTDOWN_TIMEOUT_S: Final = 300


class Machines:
    """Several machines on one network."""

    def __init__(
        self, count: int, suite: str, *, has_dray: bool = False, is_contained: bool = False
    ) -> None:
        """Describe them; `up` makes them.

        Args:
            count: How many.
            suite: Debian's release.
            has_dray: Whether dray is installed already.
            is_contained: They share this machine's kernel, and are as fast.
        """
        self.is_contained = is_contained
        kind = Contained if is_contained else Machine
        self._root = PipRoot(suite) if has_dray else BareRoot(suite)
        self._network = Network()
        self.laptop = Laptop(LAPTOP, self._network)
        numbers = range(1, count + 1)
        self._clock = Clock(FOLDER / "slow_motion.so")
        self.all = [
            kind(number, FOLDER, self._network, self._root, self._clock) for number in numbers
        ]

    @contextlib.contextmanager
    def mine(self) -> Iterator[None]:
        """Keep other runs off them while the block runs.

        Raises:
            LabError: Another run has them.
        """
        FOLDER.mkdir(mode=0o700, exist_ok=True)
        with (FOLDER / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise LabError("another run has the machines") from error
            yield

    def up(self) -> None:
        """Make and start all, and return when they have started. What was there goes first.

        Raises:
            LabError: Something is missing here, or a machine does not start.
        """
        self.down()
        key = FOLDER / "key"
        # All sets share the root, and so the key that it accepts.
        keys = made_once("machines-key", _generate_key)
        shutil.copy(keys / "key", key)
        self._root.prepare((keys / "key.pub").read_text(), len(self.all))
        self._root.make_disks([machine.disk for machine in self.all])
        host_key = (self._root.path / "etc/ssh/ssh_host_ed25519_key.pub").read_text()
        self.laptop.prepare(key, [machine.address for machine in self.all], host_key)
        self._network.up()
        self._boot()

    def switch_to_emulation(self) -> None:
        """Shut contained machines down, and boot their disks with their own kernel."""
        self.each(lambda machine: machine.run("systemctl poweroff"))
        wait_for(
            lambda: not any(machine.is_on() for machine in self.all),
            "the machines have shut down",
            deadline_s=SHUTDOWN_TIMEOUT_S,
        )
        self._power_off()
        self.is_contained = False
        self.all = [
            Machine(machine.number, FOLDER, self._network, self._root, self._clock)
            for machine in self.all
        ]
        self._boot()

    def _power_off(self) -> None:
        for machine in self.all:
            machine.power_off()
            machine.release()

    def _boot(self) -> None:
        if not self.is_contained:
            self._clock.begin()
            self._network.add_taps(len(self.all))
        for machine in self.all:
            machine.boot()
        self.each(Machine.wait_until_up)

    def provide_bundle(self, bundle: Path) -> None:
        """Put a bundle where the user outside would have built it."""
        shutil.rmtree(LAPTOP / "dist", ignore_errors=True)
        (LAPTOP / "dist").mkdir()
        shutil.copy(bundle, LAPTOP / "dist")

    def down(self) -> None:
        """End all, and remove their disks and the network."""
        self._power_off()
        self._network.down()
        self.laptop.remove()
        for pattern in ("n*.*", "key*", "*.so"):
            for path in FOLDER.glob(pattern):
                path.unlink()

    def pass_by(self, seconds: float) -> None:
        """Let some of their time pass while they have little to do."""
        if self.is_contained:
            time.sleep(seconds)
        else:
            self._clock.pass_by(seconds)

    def each[T](self, do: Callable[[Machine], T]) -> list[T]:
        """Do something with all that have power, at the same time; return what came of it."""
        on = [machine for machine in self.all if machine.is_on()]
        with ThreadPoolExecutor(len(self.all)) as pool:
            return list(pool.map(do, on))

    def outside(
        self, script: str, show: Callable[[str], object] = len
    ) -> subprocess.CompletedProcess[str]:
        """Run lines of shell beside the machines, and `show` each line of output at once."""
        lines = []
        with self.start_outside(script) as process:
            for line in process.stdout:
                lines.append(line)
                show(line)
        return subprocess.CompletedProcess(script, process.returncode, "".join(lines))

    def start_outside(self, script: str) -> subprocess.Popen[str]:
        """Start lines of shell beside the machines, where the `dray` of this checkout is."""
        path = f"{LAPTOP}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        return subprocess.Popen(
            self._network.inside(["timeout", str(COMMAND_LIMIT_S), "bash", "-ec", script]),
            cwd=LAPTOP,
            env={"PATH": path, "HOME": str(LAPTOP), "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


def _generate_key(directory: Path) -> None:
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", directory / "key"], check=True)
