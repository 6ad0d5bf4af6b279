"""Machines that become a cluster by `dray init` and `dray join`, driven through the command."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from dray.cluster.ports import GOSSIP_PORT
from dray.cluster.transfers import TRANSFER_PREFIX
from tests.e2e.cluster import DRAY, ENDING_LIMIT_S, Failed, asked_of
from tests.lab import Host, Lab
from tests.lab.process import Process
from tests.lab.wait import wait_for

__all__ = [
    "TOKEN",
    "Machines",
    "add_transfer_block",
    "block_direct_transfers",
    "list_daemons",
    "machines",
    "wait_for_tunnels",
]

COMMAND_LIMIT_S: Final = 240.0
TOKEN: Final = re.compile(r"DRAY-1-[A-Z2-7]+")


class Machines:
    """Hosts on which only `dray daemon` is set up, as an init system would run it."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.program: Sequence[str] = DRAY
        self._running: list[Process] = []

    def run(self, host: Host, **variables: str) -> Process:
        """Run the daemons that the host has settings for, now and later."""
        setting = ("env", *(f"{name}={value}" for name, value in variables.items()))
        with (self.lab.directory / f"{host.name}.run.log").open("ab") as log:
            supervisor = host.popen([*setting, *self.program, "daemon"], stdout=log, stderr=log)
        self._running.append(supervisor)
        return supervisor

    def dray(self, host: Host, *arguments: str, check: bool = True, **variables: str) -> str:
        """Run a command as root of a host; return what it printed."""
        done = host.exec(
            [*self.program, *arguments],
            timeout_s=COMMAND_LIMIT_S,
            check=False,
            environment={"HOME": "/run", **variables},
        )
        if check and done.returncode:
            log = (self.lab.directory / f"{host.name}.run.log").read_text(errors="replace")
            raise Failed(f"dray {' '.join(arguments)}: {done.stderr}\n{log[-3000:]}")
        return done.stdout if check else done.stdout + done.stderr

    def json(self, host: Host, *arguments: str) -> Any:
        """Run a command and return its result."""
        return asked_of(host, *arguments, environment={"HOME": "/run"})

    def form(
        self,
        managers: int,
        home: str = "/run/.config",
        *,
        is_encrypted: bool = False,
        hosts: Sequence[Host] = (),
    ) -> tuple[str, str]:
        """Make a cluster of all hosts, the first of them managers.

        Args:
            managers: How many.
            home: The folder in which the first user's access is saved.
            is_encrypted: Keep the default of `dray init`; wireguard-go costs CPU time.
            hosts: Use only these hosts.

        Returns:
            The tokens of workers and of managers.
        """
        first, *others = hosts or self.lab.hosts
        flags = ("--advertise", first.address, *(() if is_encrypted else ("--no-encryption",)))
        told = self.dray(first, "init", *flags, XDG_CONFIG_HOME=home)
        if is_encrypted:
            environment = {"HOME": "/run", "XDG_CONFIG_HOME": home}
            assert asked_of(first, "cluster", "network", "status", environment=environment)[
                "encrypted"
            ]
        worker, manager = TOKEN.findall(told)
        for host in others:
            is_manager = host.index <= managers
            self.join(host, manager if is_manager else worker, is_manager=is_manager)
        return worker, manager

    def join(self, host: Host, token: str, *, is_manager: bool = False) -> None:
        """Let a host join the cluster of the first one."""
        flags = ("--advertise", host.address, *(("--manager",) if is_manager else ()))
        self.dray(host, "join", self.lab.host(1).address, *flags, DRAY_TOKEN=token)

    def end(self) -> None:
        """End all daemons in order."""
        for process in reversed(self._running):
            process.terminate()
            process.wait(180)

    def kill(self) -> None:
        """End all daemons at once: in order, the last ones wait for an etcd without majority."""
        for host in self.lab.hosts:
            self.lab.cgroups.kill(host.name, "user")
        for process in self._running:
            process.wait(ENDING_LIMIT_S)


def list_daemons(host: Host, *texts: str) -> list[int]:
    """Return a host's processes, outside containers, whose command lines contain these texts."""
    lines = {}
    for pid in host.lab.cgroups.processes(host.name, "user"):
        with suppress(OSError):
            lines[pid] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
    assert all(any(text in line for line in lines.values()) for text in texts), lines
    return [pid for pid, line in lines.items() if any(text in line for text in texts)]


def add_transfer_block(host: Host) -> None:
    """Reset the direct transfers to a host until it boots; gossip on the same port goes on."""
    rule = f"tcp dport {GOSSIP_PORT} @ih,0,32 0x{TRANSFER_PREFIX.hex()} reject with tcp reset"
    chain = f"chain input {{ type filter hook input priority -10; {rule}; }}"
    host.exec(["nft", "-f", "-"], stdin_text=f"table inet no_transfers {{\n{chain}\n}}\n")


@contextmanager
def block_direct_transfers(host: Host) -> Iterator[None]:
    """Have the leader relay what is sent to a host within the block."""
    add_transfer_block(host)
    try:
        yield
    finally:
        host.exec(["nft", "delete", "table", "inet", "no_transfers"])


def wait_for_tunnels(lab: Lab, service: str) -> None:
    """Wait until the containers of a global web service reach each other."""

    def are_connected() -> bool:
        webs = [web for host in lab.hosts for web in host.containers(f"dray.service={service}")]
        urls = [
            f"http://{network['IPAddress']}/"
            for web in webs
            for network in web.attrs["NetworkSettings"]["Networks"].values()
        ]
        return len(webs) == len(lab.hosts) and all(
            web.exec_run(["timeout", "5", "wget", "-qO-", *urls]).exit_code == 0 for web in webs
        )

    wait_for(are_connected, "the containers reach each other", deadline_s=120.0)


@contextmanager
def machines(lab: Lab, **variables: str) -> Iterator[Machines]:
    """Run the daemons of all hosts until the block ends."""
    made = Machines(lab)
    try:
        for host in lab.hosts:
            made.run(host, **variables)
        yield made
    finally:
        made.kill()
