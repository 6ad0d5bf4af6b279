"""Implements the host setup steps that `dray init`, `dray join` and `dray secure` share.

Every step is idempotent, so the command can be retried after any failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dray.access.authority import (
    CertificateAuthority,
    PrivateKey,
    create_csr,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.ca_rotation import CaBundle
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.access.key_proof import load_private_key
from dray.access.token import Token
from dray.addresses import HostPort, is_loopback
from dray.client import Client, ClientLimits
from dray.client.joining import join_with_token
from dray.clock import SystemClock
from dray.cluster.ports import API_PORT, STORE_PORT
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.host.addresses import (
    find_default_ipv6_address,
    find_source_address,
    list_interface_addresses,
)
from dray.host.checks import detect_advertise_address, run_preflight_checks
from dray.host.core.preflight import EncryptionNeed, PreflightFinding, report
from dray.host.core.reachability import describe_public_address
from dray.host.layout import HostLayout
from dray.host.live_restore import enable_live_restore
from dray.host.settings_files import remove_overriding_env_vars, write_daemon_settings
from dray.host.store.certificate import (
    issue_etcd_certificate,
    read_etcd_ca,
    write_etcd_ca,
)
from dray.host.store.members import has_etcd_data
from dray.host.store.program import choose_etcd_minor, record_etcd_minor
from dray.host.store.settings import render_etcd_settings
from dray.host.supervision.services import ForegroundServiceManager, ServiceManager
from dray.model import NodeCondition
from dray.node.agent.disk.data_directory import has_unadmitted_node_id, load_or_create_node_id
from dray.tls import Tls
from dray.utils import strict_path
from dray.utils.atomic_files import write_file
from dray.utils.polling import poll
from dray.views import TokenKind

SECRETS_KEY_BYTES: Final = 32
POLL_INTERVAL_S: Final = 0.2
DAEMON_DOWN_TIMEOUT_S: Final = 15.0  # a daemon that is down for so long will not come up by itself
RETIREMENT_TIMEOUT_S: Final = 60.0  # a start of the daemon, and two refusals by the leader
READY_TIMEOUT_S: Final = 300.0  # generous, for slow disks and emulated CPUs
ADMISSION_PATIENCE_S: Final = 15.0  # then the managers are probed
_CONNECT_TIMEOUT_S: Final = 3.0
_CLIENT_TIMEOUTS: Final = ClientLimits(call_s=3.0, attempt_s=3.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class HostOptions:
    """The user's options for this host.

    Attributes:
        name: The node's name.
        address: The IP address to advertise; empty to detect it.
        is_behind_nat: Advertise a mesh address, even if no NAT is detected.
    """

    name: str
    address: str = ""
    docker_host: str = "unix:///var/run/docker.sock"
    is_behind_nat: bool = False


class SetupSteps:
    """The setup steps for one host."""

    def __init__(
        self, layout: HostLayout, services: ServiceManager, report: Callable[[str], None]
    ) -> None:
        """Prepare without changing anything; `report` prints progress and warnings."""
        self.layout = layout
        self.service_manager = services
        self.report_progress = report
        self.clock = SystemClock()
        self._detected_address = ""  # the last one that was printed
        self.is_existing_member = False
        """Whether the host is in the cluster already, and its daemons run."""

    # --- before anything is changed ---

    async def resolve_advertise_address(
        self, options: HostOptions, managers: Sequence[HostPort] = ()
    ) -> str:
        """Return this host's advertise address, and print it if it was detected.

        That is the source address towards the first of `managers` that has a route, or else the
        address of the default route, which is a public one on most cloud hosts.

        Raises:
            FailedPrecondition: None was given, and it cannot be determined.
        """
        if options.address:
            return options.address
        if source := await asyncio.to_thread(find_source_address, managers):
            address, origin = source[0], f"towards {source[1].host}"
        else:
            address = await asyncio.to_thread(detect_advertise_address, self.layout.root)
            if not address and await asyncio.to_thread(_is_ipv6_only):
                address = await asyncio.to_thread(find_default_ipv6_address)
            origin = "of this host's default interface"
        if not address:
            raise FailedPrecondition(
                "this host has several addresses, and it is unclear which one other nodes reach",
                hint="choose one: --advertise ADDRESS",
            )
        if address != self._detected_address:
            self._detected_address = address
            self.report_progress(f"{'address':<10} {address} ({origin}; --advertise sets another)")
            # With a manager there is no choice: only this address leads to it.
            own = () if source else await asyncio.to_thread(list_interface_addresses)
            if warning := describe_public_address(address, own):
                self.report_progress(f"warning: {warning}")
        return address

    async def check_preflight(
        self,
        options: HostOptions,
        address: str,
        *,
        is_manager: bool,
        ranges: Sequence[str],
        is_new: bool = True,
        encryption: EncryptionNeed = EncryptionNeed.NONE,
    ) -> tuple[PreflightFinding, ...]:
        """Run the preflight checks; print warnings, and return those that prevent encryption.

        Args:
            address: Its advertise address.
            is_manager: Whether it will run etcd and a scheduler.
            ranges: The cluster's IP ranges, if known.
            is_new: Whether the ranges can still be chosen, and warnings have not been printed yet.
            encryption: Whether it must be able to encrypt.

        Raises:
            FailedPrecondition: The message lists all problems.
        """
        problems = await run_preflight_checks(
            self.layout,
            advertise=address,
            is_manager=is_manager,
            ranges=ranges,
            docker_host=options.docker_host,
            is_resumed=self.is_existing_member or await asyncio.to_thread(self._has_partial_setup),
            is_new_cluster=is_new,
            encryption=encryption,
        )
        if fatal := [finding for finding in problems if finding.is_fatal]:
            hint = ""
            if any(finding.prevents_encryption for finding in fatal):
                hint = (
                    "`dray init --no-encryption` creates a cluster without encryption"
                    if is_new
                    else "this cluster encrypts the traffic between its nodes"
                )
            raise FailedPrecondition(report(problems), hint=hint)
        if problems and is_new:
            self.report_progress(report(problems))
        services = self.service_manager
        if (
            isinstance(services, ForegroundServiceManager)
            and not await services.is_supervisor_running()
        ):
            raise FailedPrecondition(
                "there is no systemd here to run the daemons",
                hint=(
                    "run `dray daemon` in another terminal, or from your init system, and repeat "
                    "this command"
                ),
            )
        return tuple(finding for finding in problems if finding.prevents_encryption)

    def _has_partial_setup(self) -> bool:
        """Return whether an earlier attempt or a restore has run, so etcd may be running."""
        layout = self.layout
        if strict_path.exists(layout.setup_marker_file):
            return True
        settings_files = (layout.node_settings_file, layout.scheduler_settings_file)
        return has_etcd_data(layout) and not any(map(strict_path.exists, settings_files))

    # --- steps ---

    async def begin_setup(self, command_name: str, options: HostOptions) -> None:
        """Write the marker file, and enable Docker's `live-restore`."""

        def begin() -> None:
            for directory in (self.layout.settings_directory, self.layout.data_directory):
                directory.mkdir(parents=True, exist_ok=True)
            write_file(self.layout.setup_marker_file, f"dray {command_name}\n".encode())

        await asyncio.to_thread(begin)
        if reason := await enable_live_restore(self.layout, options.docker_host):
            self.report_progress(
                f"warning: containers will stop when the Docker Engine restarts: {reason}"
            )

    async def finish_setup(self) -> None:
        """Remove the marker file."""
        await asyncio.to_thread(self.layout.setup_marker_file.unlink, missing_ok=True)

    def ensure_manager_keys(self, address: str) -> CertificateAuthority:
        """Create the first manager's keys and etcd CA, or reuse those of an earlier attempt."""
        layout, now_unix_s = self.layout, self.clock.unix_s()
        layout.manager_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not strict_path.exists(layout.secrets_key_file):
            write_file(layout.secrets_key_file, secrets.token_bytes(SECRETS_KEY_BYTES))
        if not strict_path.exists(layout.etcd_ca_key_file):
            write_etcd_ca(layout, CaBundle(CertificateAuthority.new(now_unix_s)))
        ca_bundle = read_etcd_ca(layout)
        issue_etcd_certificate(layout, ca_bundle, address, now_unix_s)
        return ca_bundle.signing_ca

    async def start_first_etcd_member(self, options: HostOptions, address: str) -> HostPort:
        """Start a cluster's first etcd member, wait until it listens, and return its address."""
        if not await asyncio.to_thread(strict_path.exists, self.layout.etcd_data_directory):
            await asyncio.to_thread(lambda: record_etcd_minor(self.layout, choose_etcd_minor()))
        await self.start_etcd(render_etcd_settings(self.layout, options.name, address))
        store = HostPort(address, STORE_PORT)
        await self.wait_for_daemon("etcd", lambda: _accepts_connections(store))
        return store

    async def start_etcd(self, settings: str) -> None:
        """Write etcd's settings and start it; restart it if the settings changed."""
        file = self.layout.etcd_settings_file

        def write() -> bool:
            has_changed = strict_path.exists(file) and file.read_text() != settings
            write_file(file, settings.encode(), 0o644)
            return has_changed

        await self._configure_and_start_daemon("etcd", write)

    async def start_scheduler(self, command_name: str, address: str, tls: Tls) -> None:
        """Start the scheduler, and wait until it responds to a client with these credentials."""
        layout = self.layout
        store = layout.etcd_tls_files
        settings = {
            "etcd": [f"https://{HostPort(address, STORE_PORT)}"],
            "etcd_ca": str(store.ca),
            "etcd_cert": str(store.cert),
            "etcd_key": str(store.key),
            "secrets_key": str(layout.secrets_key_file),
            "listen": f"0.0.0.0:{API_PORT}",
            "advertise": str(HostPort(address, API_PORT)),
            "data_dir": str(layout.data_directory / "scheduler"),
        }
        await self._start_dray_daemon("scheduler", command_name, settings)

        async def is_responding() -> bool:
            host = HostPort(address, API_PORT)
            async with Client([host], tls=tls, limits=_CLIENT_TIMEOUTS) as client:
                await client.get_cluster_info()
            return True

        await self.wait_for_daemon("scheduler", is_responding)

    async def remove_scheduler(self) -> None:
        """Stop and remove the scheduler of a host that continues as a worker."""
        await self.service_manager.stop("scheduler")

        def remove() -> None:
            self.layout.scheduler_settings_file.unlink(missing_ok=True)
            (self.layout.settings_directory / "scheduler.env").unlink(missing_ok=True)

        await asyncio.to_thread(remove)

    async def start_first_node(
        self,
        command_name: str,
        options: HostOptions,
        address: str,
        authority: CertificateAuthority,
        admin: Tls,
    ) -> None:
        """Start the node of a cluster's first manager, and wait until it is ready."""
        node_id = await asyncio.to_thread(self.ensure_node_id)
        host = HostPort(address, API_PORT)
        node_tls = await self.issue_first_node_certificate(
            host, options.name, node_id, authority, admin
        )
        await asyncio.to_thread(self.write_node_certificate, node_tls)
        await self.start_node(command_name, options, address, [str(host)])

        async def is_ready() -> bool:
            async with Client([host], tls=admin, limits=_CLIENT_TIMEOUTS) as client:
                nodes = (await client.list_nodes()).nodes
            matching = (node for node in nodes if node.record.node_id == node_id)
            return any(node.condition is NodeCondition.READY for node in matching)

        await self.wait_for_daemon("node", is_ready)

    async def issue_first_node_certificate(
        self, host: HostPort, name: str, node_id: str, authority: CertificateAuthority, admin: Tls
    ) -> Tls:
        """Return a certificate for the node of a cluster's first manager.

        A new cluster registers that node by itself. One that was restored from a backup has nodes,
        so this one joins like any other.

        Raises:
            AlreadyExists: Another node has its name.
            DrayError: The scheduler does not respond.
        """
        async with Client([host], tls=admin, limits=_CLIENT_TIMEOUTS) as client:
            node_ids = {node.record.node_id for node in (await client.list_nodes()).nodes}
            if not node_ids:
                return self.issue_certificate(authority, Identity(IdentityKind.NODE, node_id))
            token = Token.new(authority.key.public_key())
            token_ca = token.derive_ca(self.clock.unix_s())
            known_id = node_id if node_id in node_ids else ""
            # As the cluster's new home, this host is admitted whatever its encryption.
            await client.create_token(
                token_ca.pem, TokenKind.WORKER, uses_max=1, node=known_id, is_for_migration=True
            )
        return (await join_with_token(host, token.text, node_id=node_id, node_name=name)).tls

    async def start_node(
        self, command_name: str, options: HostOptions, address: str, schedulers: Sequence[str]
    ) -> None:
        """Start the node, with the certificate that this host has."""
        layout = self.layout
        identity = layout.node_tls_files
        settings = {
            "scheduler": list(schedulers),
            "name": options.name,
            "advertise": address,
            "tls_cert": str(identity.cert),
            "tls_key": str(identity.key),
            "tls_ca": str(identity.ca),
            "docker_host": options.docker_host,
            "data_dir": str(layout.node_data_directory),
        }
        try:
            await self.service_manager.start("docker-api")  # before containers mount its socket
            is_served = True
        except FailedPrecondition as error:  # they get the engine's own socket
            self.report_progress(f"warning: {error}")
            is_served = False
        was_removed = await asyncio.to_thread(self.was_node_removed)
        has_restarted = await self._start_dray_daemon("node", command_name, settings)
        if was_removed and not has_restarted:
            await self.service_manager.restart("node")  # it reads its new id only at its start
        if (has_restarted or was_removed) and is_served:
            await self.service_manager.restart("docker-api")  # it has read the same settings

    async def wait_until_joined(self, managers: Sequence[HostPort] = ()) -> None:
        """Wait until the leader has admitted the node; name the `managers` that it cannot reach."""
        config = self.layout.node_data_directory / "config.json"
        probe_at_s = self.clock.monotonic_s() + ADMISSION_PATIENCE_S
        reported = ""

        def is_admitted() -> bool:
            return strict_path.exists(config) and not self.was_node_removed()

        async def check_admission() -> bool:
            nonlocal reported
            if await asyncio.to_thread(is_admitted):
                return True
            if self.clock.monotonic_s() < probe_at_s:
                return False
            if not (problem := await _describe_unreachable(managers)):
                return False
            if problem != reported:
                reported = problem
                self.report_progress(f"{'node':<10} waits for the leader: {problem}")
            raise Unavailable(problem)

        await self.wait_for_daemon("node", check_admission)

    async def retire_node_id(self) -> bool:
        """Let a removed node's daemon stop its tasks and take a new id; return whether it has.

        It does so when the leader refuses it, which needs a certificate that is still valid.
        """
        if not await asyncio.to_thread(strict_path.exists, self.layout.node_settings_file):
            return False
        self.report_progress("this node was removed: its old tasks stop, and it joins as a new one")
        await self.service_manager.start("node")
        async for _ in poll(self.clock, POLL_INTERVAL_S, RETIREMENT_TIMEOUT_S):
            if await asyncio.to_thread(self.was_node_removed):
                return True
        return False

    def was_node_removed(self) -> bool:
        """Return whether this host's node was removed, and has not been admitted again."""
        return has_unadmitted_node_id(self.layout.node_data_directory)

    async def _start_dray_daemon(
        self, name: str, command_name: str, settings: Mapping[str, Any]
    ) -> bool:
        def write() -> bool:
            has_changed = write_daemon_settings(self.layout, name, command_name, settings)
            # Variables would win over the file.
            return (
                self.is_existing_member and remove_overriding_env_vars(self.layout, name, settings)
            ) or has_changed

        return await self._configure_and_start_daemon(name, write)

    async def _configure_and_start_daemon(self, name: str, write: Callable[[], bool]) -> bool:
        """Write a daemon's settings, start it, and restart it if they changed; return if they did.

        A marker file covers the time from the write to the restart. Without it, the retry of an
        interrupted command would find the new settings and leave the daemon running with the old
        ones.
        """
        outdated = self.layout.settings_directory / f"{name}.outdated"

        def change() -> bool:
            was_interrupted = strict_path.exists(outdated)
            outdated.parent.mkdir(parents=True, exist_ok=True)
            outdated.touch()
            return write() or was_interrupted

        has_changed = await asyncio.to_thread(change)
        await self.service_manager.start(name)
        if has_changed:
            await self.service_manager.restart(name)
        await asyncio.to_thread(outdated.unlink, missing_ok=True)
        return has_changed

    async def wait_for_daemon(
        self, name: str, is_done: Callable[[], Awaitable[bool]], *, report_ready: bool = True
    ) -> None:
        """Poll `is_done` for a daemon, and then print that it is ready if `report_ready` is set.

        Raises:
            FailedPrecondition: It does not run, or is not ready after `READY_TIMEOUT_S`.
        """
        down_since_s = None
        async for _ in poll(self.clock, POLL_INTERVAL_S, READY_TIMEOUT_S):
            reason = ""
            try:
                if await is_done():
                    if report_ready:
                        self.report_progress(f"{name:<10} ready")
                    return
            except DrayError as error:
                reason = error.message
            now_s = self.clock.monotonic_s()
            failure = await self.service_manager.describe_failure(name)
            down_since_s = (down_since_s or now_s) if failure else None
            if down_since_s is not None and now_s - down_since_s > DAEMON_DOWN_TIMEOUT_S:
                raise FailedPrecondition(f"{name} is not running; its last output:\n{failure}")
        suffix = f": {reason}" if reason else ""
        raise FailedPrecondition(
            f"{name} is not ready after {READY_TIMEOUT_S / 60:.0f} minutes{suffix}",
            hint="run the command again once the cause is fixed",
        )

    # --- certificates ---

    def ensure_node_id(self) -> str:
        """Return this host's permanent node id, creating it on first use."""
        return load_or_create_node_id(self.layout.node_data_directory, self.clock.unix_s())

    def issue_certificate(self, authority: CertificateAuthority, identity: Identity) -> Tls:
        """Issue a certificate from the CA, with a new key."""
        key = generate_private_key()
        now_unix_s = self.clock.unix_s()
        certificate = authority.sign_csr(create_csr(key), identity, now_unix_s)
        return Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME)

    def write_node_certificate(self, tls: Tls) -> None:
        """Give this host's node a certificate."""
        files = self.layout.node_tls_files
        files.cert.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_certificate(files, tls)
        self.layout.join_key_file.unlink(missing_ok=True)

    def read_node_certificate(self) -> Tls | None:
        """Return the node's credentials, even if they have expired; None if it has none."""
        try:
            return self.layout.node_tls_files.read()
        except FailedPrecondition:
            return None

    def ensure_join_key(self) -> PrivateKey:
        """Return the key to join with. It is kept, since only its holder can retry the join."""
        file = self.layout.join_key_file
        key = load_private_key(file.read_bytes()) if strict_path.exists(file) else None
        if key is None:
            key = generate_private_key()
            write_file(file, private_key_to_pem(key))
        return key


async def _accepts_connections(address: HostPort) -> bool:
    try:
        _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:  # still starting; the caller polls
        return False
    writer.close()
    return True


async def _describe_unreachable(managers: Sequence[HostPort]) -> str:
    """Return which managers accept no connection, and the remedy; empty if all do."""

    async def probe(manager: HostPort) -> str:
        with contextlib.suppress(TimeoutError):  # a firewall drops the packets
            if await asyncio.wait_for(_accepts_connections(manager), _CONNECT_TIMEOUT_S):
                return ""
        return str(manager)

    names = ", ".join(filter(None, await asyncio.gather(*map(probe, managers))))
    return names and f"this host cannot connect to {names}; open that TCP port to it"


def _is_ipv6_only() -> bool:
    return all(map(is_loopback, list_interface_addresses()))
