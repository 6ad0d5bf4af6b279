"""What `dray init`, `dray join` and `dray secure` do to a machine, step by step.

Each step finds what an earlier try has made, so the command may be repeated after any failure.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.access.authority import Authority, certificate_request, key_pem, new_key
from dray.access.files import write_certificate
from dray.access.identity import SERVER_NAME, Identity, IdentityKind
from dray.access.lineage import Lineage
from dray.access.token import Token
from dray.addresses import HostPort
from dray.atomic_files import write_file
from dray.cli.access.joining import enter
from dray.cli.daemons import load_part
from dray.cli.machine.checks import default_address, findings, report
from dray.cli.machine.layout import Layout
from dray.cli.machine.live_restore import live_restore
from dray.cli.machine.settings_files import drop_variables, write_settings
from dray.cli.machine.store.certificate import (
    issue_store_certificate,
    read_store_authority,
    write_store_authority,
)
from dray.cli.machine.store.members import holds_data
from dray.cli.machine.store.settings import store_settings
from dray.cli.machine.supervision.services import Services, Unattended
from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition
from dray.model import NodeCondition
from dray.ports import API_PORT, STORE_PORT
from dray.tls import Tls
from dray.views import TokenKind

__all__ = ["Place", "Steps"]

KEY_BYTES: Final = 32
LOOK_AGAIN_S: Final = 0.2
BROKEN_S: Final = 15.0  # a daemon that is down for so long will not come up by itself
READY_WITHIN_S: Final = 300.0  # slow disks and emulated processors get their time
_LIMITS: Final = ClientLimits(call_s=3.0, attempt_s=3.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class Place:
    """What the person has said about this machine.

    Attributes:
        name: Its name in the cluster.
        address: IP address at which the others reach it; empty: the one of its default route.
        docker_host: Socket of its Docker Engine.
    """

    name: str
    address: str = ""
    docker_host: str = "unix:///var/run/docker.sock"


class Steps:
    """The steps on one machine."""

    def __init__(self, layout: Layout, services: Services, say: Callable[[str], None]) -> None:
        """Change nothing yet; `say` gets a line for each step, and warnings."""
        self.layout = layout
        self.services = services
        self.say = say
        self.clock = SystemClock()
        self.takes_over = False
        """Whether the machine is in the cluster already, and its daemons run."""

    # --- before anything is changed ---

    async def address(self, place: Place) -> str:
        """Return the address at which the others reach this machine.

        Raises:
            FailedPrecondition: Nobody has named it, and it is not clear.
        """
        address = place.address or await asyncio.to_thread(default_address, self.layout.root)
        if not address:
            raise FailedPrecondition(
                "this machine has several addresses, and it is not clear which one the others "
                "reach",
                hint="choose one: --advertise ADDRESS",
            )
        return address

    async def check(
        self,
        place: Place,
        address: str,
        *,
        is_manager: bool,
        ranges: Sequence[str],
        is_new: bool = True,
    ) -> None:
        """Look whether everything is there; what may stay as it is is only told.

        Args:
            place: This machine.
            address: Where the others reach it.
            is_manager: Whether it gets an etcd and a scheduler.
            ranges: The cluster's, as far as they are known.
            is_new: Whether the person may still choose them, and was told of nothing yet.

        Raises:
            FailedPrecondition: The message says all that is missing.
        """
        found = await findings(
            self.layout,
            advertise=address,
            is_manager=is_manager,
            ranges=ranges,
            docker_host=place.docker_host,
            is_resumed=self.takes_over or await asyncio.to_thread(self._is_resumed),
            is_new_cluster=is_new,
        )
        if any(each.is_fatal for each in found):
            raise FailedPrecondition(report(found))
        if found and is_new:
            self.say(report(found))
        services = self.services
        if isinstance(services, Unattended) and not await services.is_attended():
            raise FailedPrecondition(
                "there is no systemd here to run the daemons",
                hint=(
                    "run `dray run` in another terminal, or from your init system, and repeat "
                    "this command"
                ),
            )

    def _is_resumed(self) -> bool:
        """Return whether an earlier try has begun, or `dray restore`: etcd may run already."""
        layout = self.layout
        is_member = layout.node_settings.exists() or layout.scheduler_settings.exists()
        return self.unfinished.exists() or (holds_data(layout) and not is_member)

    # --- steps ---

    @property
    def unfinished(self) -> Path:
        """Exists from the first change to the last."""
        return self.layout.settings / "unfinished"

    async def begin(self, verb: str, place: Place) -> None:
        """Note that the machine is being changed, and let containers outlive their engine."""

        def begin() -> None:
            for folder in (self.layout.settings, self.layout.data):
                folder.mkdir(parents=True, exist_ok=True)
            write_file(self.unfinished, f"dray {verb}\n".encode())

        await asyncio.to_thread(begin)
        if reason := await live_restore(self.layout, place.docker_host):
            self.say(f"warning: containers will stop when the Docker Engine restarts: {reason}")

    async def end(self) -> None:
        """Note that all is done."""
        await asyncio.to_thread(self.unfinished.unlink, missing_ok=True)

    def make_keys(self, address: str) -> Authority:
        """Make what a first manager has, or read what an earlier try has made."""
        layout, now_unix_s = self.layout, self.clock.unix_s()
        layout.manager.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not layout.secrets_key.exists():
            write_file(layout.secrets_key, secrets.token_bytes(KEY_BYTES))
        if not layout.store_authority_key.exists():
            write_store_authority(layout, Lineage(Authority.new(now_unix_s)))
        lineage = read_store_authority(layout)
        issue_store_certificate(layout, lineage, address, now_unix_s)
        return lineage.authority

    async def start_first_store(self, place: Place, address: str) -> HostPort:
        """Start the first etcd of a cluster, wait until it answers, and return where it does."""
        await self.start_store(store_settings(self.layout, place.name, address))
        store = HostPort(address, STORE_PORT)
        await self.until("etcd", lambda: _answers(store))
        return store

    async def start_store(self, settings: str) -> None:
        """Write etcd's settings and start it; one that runs with others starts again."""
        file = self.layout.store_settings

        def write() -> bool:
            is_other = file.exists() and file.read_text() != settings
            write_file(file, settings.encode(), 0o644)
            return is_other

        await self._start("etcd", write)

    async def start_scheduler(self, verb: str, address: str, tls: Tls) -> None:
        """Start the scheduler, and wait until it answers to somebody of the cluster."""
        layout = self.layout
        store = layout.store_identity
        settings = {
            "etcd": [f"https://{HostPort(address, STORE_PORT)}"],
            "etcd_ca": str(store.ca),
            "etcd_cert": str(store.cert),
            "etcd_key": str(store.key),
            "secrets_key": str(layout.secrets_key),
            "listen": f"0.0.0.0:{API_PORT}",
            "advertise": str(HostPort(address, API_PORT)),
            "data_dir": str(layout.data / "scheduler"),
        }
        await self._start_program("scheduler", verb, settings)

        async def answers() -> bool:
            host = HostPort(address, API_PORT)
            async with Client([host], tls=tls, limits=_LIMITS) as client:
                await client.get_cluster_info()
            return True

        await self.until("scheduler", answers)

    async def end_scheduler(self) -> None:
        """End the scheduler of a machine that goes on as a worker, for good."""
        await self.services.stop("scheduler")

        def remove() -> None:
            self.layout.scheduler_settings.unlink(missing_ok=True)
            (self.layout.settings / "scheduler.env").unlink(missing_ok=True)

        await asyncio.to_thread(remove)

    async def start_first_node(
        self, verb: str, place: Place, address: str, authority: Authority, admin: Tls
    ) -> None:
        """Start the node of a cluster's first manager, and wait until it is ready."""
        node_id = await asyncio.to_thread(self.node_id)
        host = HostPort(address, API_PORT)
        own = await self.first_identity(host, place.name, node_id, authority, admin)
        await asyncio.to_thread(self.write_identity, own)
        await self.start_node(verb, place, address, [str(host)])

        async def is_ready() -> bool:
            async with Client([host], tls=admin, limits=_LIMITS) as client:
                nodes = (await client.list_nodes()).nodes
            own = (each for each in nodes if each.record.node_id == node_id)
            return any(each.condition is NodeCondition.READY for each in own)

        await self.until("node", is_ready)

    async def first_identity(
        self, host: HostPort, name: str, node_id: str, authority: Authority, admin: Tls
    ) -> Tls:
        """Return a certificate for the node of a cluster's first manager.

        A new cluster registers that node by itself. One that was restored from a backup has nodes,
        so this one joins like any other.

        Raises:
            AlreadyExists: Another node has its name.
            DrayError: The scheduler does not answer.
        """
        async with Client([host], tls=admin, limits=_LIMITS) as client:
            known = {each.record.node_id for each in (await client.list_nodes()).nodes}
            if not known or node_id in known:
                return self.issued(authority, Identity(IdentityKind.NODE, node_id))
            token = Token.new(authority.key.public_key())
            own = token.own_authority(self.clock.unix_s())
            await client.create_token(own.pem, TokenKind.WORKER, uses_max=1)
        return (await enter(host, token.text, node_id=node_id, node_name=name)).tls

    async def start_node(
        self, verb: str, place: Place, address: str, schedulers: Sequence[str]
    ) -> None:
        """Start the node, with the certificate that this machine has."""
        layout = self.layout
        own = layout.identity
        settings = {
            "scheduler": list(schedulers),
            "name": place.name,
            "advertise": address,
            "tls_cert": str(own.cert),
            "tls_key": str(own.key),
            "tls_ca": str(own.ca),
            "docker_host": place.docker_host,
            "data_dir": str(layout.node_data),
        }
        try:
            await self.services.start("docker-api")  # what the first containers are to find
            is_served = True
        except FailedPrecondition as error:  # they get the engine's own socket
            self.say(f"warning: {error}")
            is_served = False
        if await self._start_program("node", verb, settings) and is_served:
            await self.services.restart("docker-api")  # it has read the same settings

    async def wait_joined(self) -> None:
        """Wait until the node has been let into its cluster."""
        config = self.layout.node_data / "config.json"
        await self.until("node", lambda: asyncio.to_thread(config.exists))

    async def _start_program(self, name: str, verb: str, settings: Mapping[str, Any]) -> bool:
        def write() -> bool:
            is_other = write_settings(self.layout, name, verb, settings)
            # Variables would win over the file.
            return (self.takes_over and drop_variables(self.layout, name, settings)) or is_other

        return await self._start(name, write)

    async def _start(self, name: str, write: Callable[[], bool]) -> bool:
        """Write a daemon's settings and start it; if they are others, one that runs starts again.

        Returns whether they are.

        A file says so from before they are written until then: who repeats a command that was
        broken off in between finds the settings as they are to be, and a daemon with older ones.
        """
        outdated = self.layout.settings / f"{name}.outdated"

        def change() -> bool:
            was_broken_off = outdated.exists()
            outdated.parent.mkdir(parents=True, exist_ok=True)
            outdated.touch()
            return write() or was_broken_off

        is_other = await asyncio.to_thread(change)
        await self.services.start(name)
        if is_other:
            await self.services.restart(name)
        await asyncio.to_thread(outdated.unlink, missing_ok=True)
        return is_other

    async def until(
        self, name: str, is_done: Callable[[], Awaitable[bool]], *, is_told: bool = True
    ) -> None:
        """Wait for what a daemon does, and say that it is ready, unless more has to be done.

        Raises:
            FailedPrecondition: It does not run, or is not ready after `READY_WITHIN_S`.
        """
        began_s = self.clock.monotonic_s()
        down_since_s = None
        while True:
            reason = ""
            try:
                if await is_done():
                    if is_told:
                        self.say(f"{name:<10} ready")
                    return
            except DrayError as error:
                reason = error.message
            now_s = self.clock.monotonic_s()
            failure = await self.services.failure(name)
            down_since_s = (down_since_s or now_s) if failure else None
            if down_since_s is not None and now_s - down_since_s > BROKEN_S:
                raise FailedPrecondition(f"{name} does not run; its last output:\n{failure}")
            if now_s - began_s > READY_WITHIN_S:
                told = f": {reason}" if reason else ""
                raise FailedPrecondition(
                    f"{name} is not ready after {READY_WITHIN_S / 60:.0f} minutes{told}",
                    hint="run the command again once the cause is fixed",
                )
            await self.clock.sleep(LOOK_AGAIN_S)

    # --- certificates ---

    def node_id(self) -> str:
        """Return the id of this machine as a node: it keeps it for good."""
        part: Any = load_part("dray.node.agent.disk.data_folder", "node")
        found: str = part.own_node_id(self.layout.node_data, self.clock.unix_s())
        return found

    def issued(self, authority: Authority, identity: Identity) -> Tls:
        """Return a new certificate of the authority's, with its key."""
        key = new_key()
        now_unix_s = self.clock.unix_s()
        certificate = authority.sign(certificate_request(key), identity, now_unix_s)
        return Tls(certificate, key_pem(key), authority.pem, SERVER_NAME)

    def write_identity(self, tls: Tls) -> None:
        """Give this machine's node a certificate."""
        files = self.layout.identity
        files.cert.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_certificate(files, tls)


async def _answers(address: HostPort) -> bool:
    try:
        _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:
        return False
    writer.close()
    return True
