"""Implements the steps that `dray init HOST` and `dray node add` share.

Nothing is changed on any host until all of them have passed their checks.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import getpass
import ipaddress
import itertools
import json
import resource
import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.bundle.manifest import check_platform
from dray.cli.base.context import Context
from dray.cli.terminal.confirm import ask_yes_no
from dray.cli.workflows.ingress.port_probes import (
    INGRESS_PORTS,
    describe_closed_ports,
    find_closed_ports,
)
from dray.cli.workflows.remote.bundles import Bundle, ClusterRelease, obtain_bundle
from dray.cli.workflows.remote.core.facts import (
    PROGRAMS,
    RemoteFacts,
    find_problems,
    list_install_arguments,
    parse_facts,
)
from dray.cli.workflows.remote.core.firewall import Rule, list_own_rules, render_rules
from dray.cli.workflows.remote.ssh import SshSession
from dray.contexts.store import config_directory
from dray.deploy.host_names import resolve_host_names
from dray.errors import DrayError, FailedPrecondition, UsageError
from dray.utils.atomic_files import write_file

PARALLEL_HOSTS_MAX: Final = 8  # sshd, as on a jump host, drops logins from 10 at a time
_DESCRIPTORS: Final = 4096
_SOCKET_DIRECTORY_CHARS_MAX: Final = 60  # a socket's path has at most 104 on macOS
# `dray init` and `dray join` advise to open the ports to everyone while no rule names them.
_FIREWALL_ADVICE: Final = "is active, and the cluster's other nodes must reach these ports"


@dataclass(slots=True)
class Host:
    """A host that is being set up.

    Attributes:
        session: The connection to it.
        problems: Why it cannot go on; later steps skip it.
        known_facts: Its state before any change; None until it has been inspected.
        bundle: What it gets; None if it is a node already.
        addresses: The IP addresses of the name that ssh connects to; none through a jump host.
    """

    session: SshSession
    problems: list[str] = field(default_factory=list)
    known_facts: RemoteFacts | None = None
    bundle: Bundle | None = None
    addresses: tuple[str, ...] = ()

    @property
    def facts(self) -> RemoteFacts:
        """Its state before any change."""
        assert self.known_facts is not None, "it has not been inspected"
        return self.known_facts

    @property
    def public_address(self) -> str:
        """The address that a cloud translates to the host's own, as far as ssh shows; or empty."""
        if self.session.server_address in self.addresses:
            return ""
        return next((text for text in self.addresses if ipaddress.ip_address(text).is_global), "")


async def run_on_each(hosts: Iterable[Host], step: Callable[[Host], Awaitable[object]]) -> None:
    """Run a step on the hosts without problems, in parallel; a failure stops only its host."""
    slots = asyncio.Semaphore(PARALLEL_HOSTS_MAX)

    async def run(host: Host) -> None:
        async with slots:
            try:
                await step(host)
            except DrayError as error:
                host.problems.append(str(error))

    await asyncio.gather(*(run(host) for host in hosts if not host.problems))


def raise_problems(hosts: Iterable[Host], headline: str) -> None:
    """Raise one `FailedPrecondition` with the problems of all hosts, if there are any."""
    lines = [
        f"{host.session.destination}: {problem}".replace("\n", "\n    ")
        for host in hosts
        for problem in host.problems
    ]
    if lines:
        raise FailedPrecondition("\n  ".join((f"{headline}:", *lines)))


@contextlib.asynccontextmanager
async def open_remote_setup(
    args: argparse.Namespace, context: Context
) -> AsyncIterator[RemoteSetup]:
    """Yield a setup with the flags of `add_ssh_flags`, and close its connections afterwards."""
    _raise_descriptor_limit()
    is_short = len(tempfile.gettempdir()) <= _SOCKET_DIRECTORY_CHARS_MAX
    parent = None if is_short else "/tmp"  # noqa: S108  (the directory in it is private)
    with tempfile.TemporaryDirectory(prefix="dray-", dir=parent) as scratch:
        async with contextlib.AsyncExitStack() as stack:
            yield RemoteSetup(args, context, Path(scratch), stack)


def _raise_descriptor_limit() -> None:
    """Make room for a connection to every node: each takes three, and macOS grants 256."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):  # the current limit suffices for fewer nodes
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, _DESCRIPTORS), hard))


class RemoteSetup:
    """Inspects hosts, installs dray on them, and prints their progress."""

    def __init__(
        self,
        args: argparse.Namespace,
        context: Context,
        scratch: Path,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        """Prepare; `scratch` is a private directory, and `stack` closes the connections."""
        self._args = args
        self._context = context
        self._scratch = scratch
        self._stack = stack
        self._socket_numbers = itertools.count()
        self._is_interactive = sys.stdin.isatty()
        self._password = ""
        self._width = 0
        skipped = {"dockerd"} if args.docker_host else set()
        self._programs = tuple(name for name in PROGRAMS if name not in skipped)

    # --- before anything is changed ---

    async def inspect(self, destinations: Sequence[str]) -> list[Host]:
        """Connect to hosts and read their facts.

        Raises:
            UsageError: A destination is malformed.
        """
        hosts = [
            Host(SshSession(destination, self._scratch / str(next(self._socket_numbers))))
            for destination in destinations
        ]
        for host in hosts:
            self._stack.push_async_callback(host.session.close)
            self._width = max(self._width, len(host.session.destination))
        # Questions of ssh and sudo must come one after the other.
        for group in ([host] for host in hosts) if self._is_interactive else (hosts,):
            await run_on_each(group, self._connect)
        await run_on_each(hosts, self._read_facts)
        return hosts

    async def _connect(self, host: Host) -> None:
        def ask_password() -> str:
            same = " (Enter: the same)" if self._password else ""
            with contextlib.suppress(EOFError):
                prompt = f"sudo's password on {host.session.destination}{same}: "
                self._password = getpass.getpass(prompt) or self._password
            return self._password

        await host.session.connect(is_interactive=self._is_interactive)
        await host.session.become_root(ask_password if self._is_interactive else None)

    async def _read_facts(self, host: Host) -> None:
        lines = await host.session.run(shlex.join(("print_facts", *self._programs)))
        host.known_facts = parse_facts(lines)
        if host.session.is_direct:
            name = host.session.hostname
            resolved = (await asyncio.to_thread(resolve_host_names, [name])).get(name, ())
            host.addresses = tuple(sorted(resolved, key=lambda text: (":" in text, text)))

    async def check_installable(
        self, hosts: Sequence[Host], cluster: ClusterRelease | None = None
    ) -> None:
        """Find the problems and the bundle of each host that is not a node yet."""
        new = [host for host in hosts if host.known_facts and not host.facts.is_member]
        for host in new:
            host.problems += find_problems(host.facts, self._programs)
        if any(host.problems for host in hosts) and not self._args.bundle:
            return  # making a bundle takes minutes
        bundles: dict[str, Bundle | DrayError] = {}
        for host in new:
            if not (facts := host.facts).architecture or not facts.glibc:
                continue
            if facts.architecture not in bundles:
                bundles[facts.architecture] = await self._load_bundle(facts.architecture, cluster)
            bundle = bundles[facts.architecture]
            try:
                if isinstance(bundle, DrayError):
                    raise bundle
                check_platform(bundle.manifest, facts.machine, facts.glibc, "it")
                host.bundle = bundle
            except DrayError as error:
                host.problems.append(str(error))

    async def _load_bundle(
        self, architecture: str, cluster: ClusterRelease | None
    ) -> Bundle | DrayError:
        try:
            return await obtain_bundle(
                self._context, self._args.bundle, architecture, cluster, self._scratch
            )
        except DrayError as error:
            return error

    def has_firewall(self, host: Host) -> bool:
        """Return whether a host has a firewall that is to be changed."""
        return not self._args.no_firewall and bool(host.facts.firewalls)

    def get_firewall_destination(self, host: Host) -> str:
        """Return a host's entry in `KnownNodes`."""
        return host.session.destination if self.has_firewall(host) else ""

    def confirm_firewalls(self, hosts: Iterable[Host], openings: Sequence[str]) -> None:
        """Ask before ports are opened on those hosts that have a firewall.

        Raises:
            UsageError: There is no terminal, and `--yes` was not given.
            FailedPrecondition: The user declined.
        """
        names = ", ".join(
            f"{host.session.destination} ({' and '.join(host.facts.firewalls)})"
            for host in hosts
            if self.has_firewall(host)
        )
        if not names:
            return
        text = "\n  ".join((f"dray needs open ports in the firewall of {names}:", *openings))
        print(text, file=self._context.err, flush=True)
        if self._args.yes:
            return
        hint = "--no-firewall leaves the firewalls to you"
        if not self._is_interactive:
            raise UsageError(
                "confirmation is needed, and this is not a terminal", hint=f"add --yes; {hint}"
            )
        if not ask_yes_no(self._context, "Open them?"):
            raise FailedPrecondition("nothing was changed", hint=hint)

    # --- steps ---

    async def install(self, host: Host) -> None:
        """Install the missing packages and the bundle, unless the host is a node already."""
        if host.bundle is None:
            return
        if arguments := list_install_arguments(host.facts.os_ids, self._programs):
            await self.run(host, "run_to_end", "install_programs", *arguments)
        await self.upload(host)

    async def upload(self, host: Host) -> None:
        """Install the host's bundle; a node keeps running its current release."""
        bundle = host.bundle
        assert bundle is not None
        version = bundle.manifest.version
        if host.facts.has_release(version):
            with contextlib.suppress(FailedPrecondition):  # it is damaged: the upload repairs it
                await self.run(host, "run_to_end", f"/opt/dray/{version}/bin/dray", "install")
                return
        size_bytes = (await asyncio.to_thread(bundle.archive.stat)).st_size
        self.report(host, f"uploading dray {version} ({size_bytes / 10**6:.0f} MB)")
        await self.run(host, "install_bundle", bundle.sha256, upload=bundle.archive)

    def list_own_rules(self, host: Host, *, is_manager: bool) -> tuple[Rule, ...]:
        """Return a new node's rules for this computer and for ingress."""
        return list_own_rules(
            host.session.client_address,
            is_manager=is_manager,
            has_web_server=host.facts.has_web_server,
        )

    async def open_ports(self, host: Host, rules: tuple[Rule, ...]) -> None:
        """Add rules to the host's firewall, if it has one."""
        if rules and self.has_firewall(host):
            tools = host.facts.firewalls
            script = render_rules(tools, rules)
            await host.session.run(f"open_ports() {{\n{script}\n}}\nrun_to_end open_ports")
            self.report(host, f"{'firewall':<10} ports are open in {' and '.join(tools)}")

    async def run_doctor(self, host: Host) -> None:
        """Run `dray node doctor`, and test the ports of ingress from this computer."""
        try:
            await host.session.run("run_doctor")
        except FailedPrecondition as error:
            raise FailedPrecondition(
                f"it is a node, but `dray node doctor` fails there:\n{error.message}"
            ) from error
        closed = {}
        if not (host.facts.has_web_server or getattr(self._args, "behind_nat", False)):
            for address in host.addresses[:1]:
                closed[address] = await find_closed_ports(
                    address, INGRESS_PORTS, is_listening=False
                )
        warnings = [f"warning: {text}" for text in describe_closed_ports(closed)]
        for text in warnings or ["the network checks have passed"]:
            self.report(host, f"{'doctor':<10} {text}")

    async def run(self, host: Host, *command: str, upload: Path | None = None) -> None:
        """Run a function of host.sh, and print its output as progress."""

        def report(line: str) -> None:
            if not (_FIREWALL_ADVICE in line and self.has_firewall(host)):
                self.report(host, line.removeprefix("dray: "))

        try:
            await host.session.run(shlex.join(command), upload=upload, report=report)
        except FailedPrecondition as error:
            # The rest is progress, which has been printed.
            _, found, last = f"\n{error.message}".rpartition("\ndray: ")
            raise FailedPrecondition(last if found else error.message) from error

    def report(self, host: Host, text: str) -> None:
        """Print a line of a host's progress."""
        line = f"{host.session.destination:<{self._width}}  {text}"
        print(line, file=self._context.err, flush=True)


class KnownNodes:
    """The ssh destinations of one cluster's nodes. The methods block.

    The file is `ssh/CLUSTER_ID.json` in the user's configuration: ssh's aliases and users are
    personal.
    """

    def __init__(self, environment: Mapping[str, str], cluster_id: str) -> None:
        """Name the file."""
        self._file: Path = config_directory(environment) / "ssh" / f"{cluster_id}.json"

    def read(self) -> dict[str, str]:
        """Return the destinations by node name; an empty one for a node without a firewall."""
        try:
            return {name: str(text) for name, text in json.loads(self._file.read_bytes()).items()}
        except OSError, ValueError, AttributeError:  # the nodes are reported as unknown
            return {}

    def add(self, destinations: Mapping[str, str]) -> None:
        """Add or replace entries."""
        self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._file, json.dumps(self.read() | dict(destinations), indent=1).encode())
