"""Bootstraps a cluster on this host, joins one, or migrates one to cluster-issued certificates.

`HostSetup.init_cluster`, `join_cluster` and `migrate_to_managed_etcd` implement `dray init`,
`dray join` and `dray secure`. Nothing is changed until the preflight checks pass. Every step is
idempotent, so after a failure the same command resumes. A marker file exists until the setup is
complete.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from dray.access.authority import CertificateAuthority, PublicKey, encode_compressed_public_key
from dray.access.ca_rotation import CaBundle
from dray.access.certificate_info import read_issuer_id
from dray.access.identity import REMOVED_NODE_ERROR_KEY, Identity, IdentityKind
from dray.access.token import Token
from dray.addresses import HostPort
from dray.client import Client
from dray.client.joining import JoinResult, join_with_token
from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import API_PORT
from dray.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidRequest,
    PermissionDenied,
    Unavailable,
)
from dray.host.checks import check_ranges, choose_ranges
from dray.host.core.preflight import EncryptionNeed, PreflightFinding, report
from dray.host.core.reachability import IPV6_NEEDS_ENCRYPTION
from dray.host.layout import HostLayout
from dray.host.membership import (
    LegacyNode,
    check_can_migrate,
    read_cluster_membership,
    read_legacy_scheduler,
)
from dray.host.reachability import confirm_address, list_advertised, verify_link
from dray.host.steps import HostOptions, SetupSteps
from dray.host.store.certificate import issue_etcd_certificate, write_etcd_ca
from dray.host.store.joining import check_etcd_version, issue_temporary_credentials, join_etcd
from dray.host.store.members import is_etcd_member, move_etcd_data_aside
from dray.host.store.settings import read_member_name_and_address
from dray.host.supervision.services import ServiceManager
from dray.model import ClusterRecord, NodeCondition
from dray.node.network.core.wireguard import list_key_numbers
from dray.tls import Tls
from dray.utils.atomic_files import write_file
from dray.utils.polling import poll
from dray.views import ManagerKeys, TokenKind

if TYPE_CHECKING:
    from dray.scheduler.setup.bootstrap import BootstrappedCluster


REJOIN_TIMEOUT_S: Final = 180.0
ADMIN_USER_NAME: Final = "admin"  # the first user; `dray user` creates others
# Without a flag, a script that was written before dray could encrypt must still get its cluster.
_NEEDS_BY_FLAG: Final = {
    True: EncryptionNeed.REQUIRED,
    False: EncryptionNeed.NONE,
    None: EncryptionNeed.PREFERRED,
}


@dataclass(frozen=True, slots=True)
class CreatedCluster:
    """A cluster that was just created or secured.

    Attributes:
        address: This host's advertise address.
        admin_tls: The first user's credentials.
    """

    cluster_id: str
    address: str
    admin_tls: Tls
    ca_public_key: PublicKey


@dataclass(frozen=True, slots=True)
class JoinedNode:
    """The result of joining a cluster.

    Attributes:
        is_manager: The node also runs a scheduler and etcd.
        is_certificate_renewal: The node was a member already, and only got a new certificate.
    """

    name: str
    is_manager: bool = False
    is_certificate_renewal: bool = False


class HostSetup:
    """Runs `dray init`, `dray join` and `dray secure` on one host."""

    def __init__(
        self, layout: HostLayout, services: ServiceManager, report: Callable[[str], None]
    ) -> None:
        """Prepare without changing anything; `report` prints progress and warnings."""
        self._steps = SetupSteps(layout, services, report)
        self._layout = layout

    async def init_cluster(
        self,
        options: HostOptions,
        ranges: tuple[str | None, str | None, int | None],
        *,
        encryption: bool | None = None,
    ) -> CreatedCluster:
        """Create a cluster with this host as its first manager.

        Args:
            options: This host's name, address and engine.
            ranges: The container range, the service range and the prefix length of a node's subnet;
                None for each default. A default range that is in use is replaced by a free one.
            encryption: Whether to encrypt the traffic between nodes; None: if this host can.

        Raises:
            FailedPrecondition: Preflight checks failed; the message lists all problems.
            DrayError: A step failed; the command can be retried.
        """
        from dray.scheduler.setup import bootstrap, init

        steps = self._steps
        address = await steps.resolve_advertise_address(options)
        default = init.IpRanges()
        defaults = (default.range_cidr, default.vip_range_cidr)
        root = self._layout.root
        cidrs = await asyncio.to_thread(choose_ranges, root, address, ranges[:2], defaults)
        cluster_ranges = init.ranges_with_defaults(cidrs[0], cidrs[1], ranges[2])
        if ":" in address and encryption is False:
            raise FailedPrecondition(IPV6_NEEDS_ENCRYPTION, hint="omit --no-encryption")
        encryption = True if ":" in address else encryption
        obstacles = await steps.check_preflight(
            options, address, is_manager=True, ranges=cidrs, encryption=_NEEDS_BY_FLAG[encryption]
        )
        is_encrypted = None if encryption is None and obstacles else encryption is not False
        await steps.begin_setup("init", options)
        store_authority = await asyncio.to_thread(steps.ensure_manager_keys, address)
        store = await steps.start_first_etcd_member(options, address)
        bootstrapped = await bootstrap.bootstrap_cluster(
            store,
            await asyncio.to_thread(self._layout.etcd_tls_files.read),
            secrets_key=await asyncio.to_thread(self._layout.secrets_key_file.read_bytes),
            store_authority=store_authority,
            admin=ADMIN_USER_NAME,
            ranges=cluster_ranges,
            is_encrypted=is_encrypted,
            now_unix_s=steps.clock.unix_s(),
        )
        # A restored cluster, or that of an earlier attempt, keeps its ranges and its encryption.
        stored = (bootstrapped.cluster.range_cidr, bootstrapped.cluster.vip_range_cidr)
        if conflicts := await asyncio.to_thread(check_ranges, root, address, stored):
            raise FailedPrecondition(report(conflicts))
        need = _get_encryption_need(bootstrapped.cluster)
        if need is EncryptionNeed.REQUIRED and not is_encrypted:
            await steps.check_preflight(
                options, address, is_manager=True, ranges=(), is_new=False, encryption=need
            )
        steps.report_progress(
            f"{'ranges':<10} {stored[0]} for containers, {stored[1]} for services"
        )
        created = await self._start_first_manager("init", options, address, bootstrapped)
        steps.report_progress(_describe_encryption(bootstrapped.cluster, encryption, obstacles))
        return created

    async def migrate_to_managed_etcd(
        self, former: LegacyNode, options: HostOptions
    ) -> CreatedCluster:
        """Migrate an external-etcd cluster to managed etcd and mTLS, with this host as manager.

        Containers keep running. The other nodes rejoin.

        Args:
            former: This host's node in that cluster.
            options: This host's name, address and engine.

        Raises:
            FailedPrecondition: Preflight checks failed, or a scheduler does not stop.
            DrayError: A step failed. The cluster is unchanged, or the command can be retried.
        """
        from dray.scheduler.setup import etcd_migration as migration

        steps = self._steps
        steps.is_existing_member = True
        check_can_migrate(former, self._layout)
        scheduler = await asyncio.to_thread(read_legacy_scheduler, self._layout)
        address = await steps.resolve_advertise_address(options)
        await steps.check_preflight(options, address, is_manager=True, ranges=())
        await steps.begin_setup("secure", options)
        store_authority = await asyncio.to_thread(steps.ensure_manager_keys, address)
        store = await steps.start_first_etcd_member(options, address)
        target = migration.MigrationTarget(
            store,
            await asyncio.to_thread(self._layout.etcd_tls_files.read),
            HostPort(address, API_PORT),
            await asyncio.to_thread(self._layout.secrets_key_file.read_bytes),
            store_authority,
            ADMIN_USER_NAME,
        )
        steps.report_progress(
            "schedulers stop for a moment; containers, restarts and DNS are not affected"
        )
        bootstrapped = await migration.migrate_cluster(scheduler, target)
        return await self._start_first_manager("secure", options, address, bootstrapped)

    async def wait_for_rejoined_nodes(self, cluster: CreatedCluster) -> tuple[str, ...]:
        """Wait until all nodes have rejoined; return the names of those missing at timeout."""
        ready_count = 0
        async with Client([HostPort(cluster.address, API_PORT)], tls=cluster.admin_tls) as client:
            async for waited_s in poll(self._steps.clock, 1.0, math.inf):
                with contextlib.suppress(Unavailable, DeadlineExceeded):  # etcd is adding a member
                    nodes = (await client.list_nodes()).nodes
                    missing = [node for node in nodes if node.condition is not NodeCondition.READY]
                    if len(nodes) - len(missing) != ready_count:
                        ready_count = len(nodes) - len(missing)
                        self._steps.report_progress(
                            f"{ready_count} of {len(nodes)} nodes have certificates"
                        )
                    if not missing or waited_s > REJOIN_TIMEOUT_S:
                        break
        return tuple(sorted(node.record.name for node in missing))

    async def _start_first_manager(
        self,
        command_name: str,
        options: HostOptions,
        address: str,
        bootstrapped: BootstrappedCluster,
    ) -> CreatedCluster:
        """Start the scheduler and the node of a cluster's first manager."""
        authority: CertificateAuthority = bootstrapped.authority
        admin = self._steps.issue_certificate(
            authority, Identity(IdentityKind.USER, ADMIN_USER_NAME)
        )
        await self._steps.start_scheduler(command_name, address, admin)
        await self._steps.start_first_node(command_name, options, address, authority, admin)
        await self._steps.finish_setup()
        return CreatedCluster(
            bootstrapped.cluster.cluster_id, address, admin, authority.key.public_key()
        )

    async def create_join_tokens(
        self, cluster: CreatedCluster, *, is_for_migration: bool = False
    ) -> tuple[str, str]:
        """Create a worker token and a manager token, each valid for a day."""
        host = HostPort(cluster.address, API_PORT)
        tokens = []
        async with Client([host], tls=cluster.admin_tls) as client:
            for kind in (TokenKind.WORKER, TokenKind.MANAGER):
                token = Token.new(cluster.ca_public_key)
                token_ca = token.derive_ca(self._steps.clock.unix_s())
                await client.create_token(token_ca.pem, kind, is_for_migration=is_for_migration)
                tokens.append(token.text)
        worker, manager = tokens
        return worker, manager

    async def join_cluster(
        self,
        host: HostPort,
        text: str,
        options: HostOptions,
        *,
        is_manager: bool,
        former: LegacyNode | None = None,
    ) -> JoinedNode:
        """Join this host to a cluster, or promote it from worker to manager.

        Args:
            host: Any scheduler of the cluster.
            text: The token.
            options: This host's name, address and engine.
            former: This host's node in the same cluster before `dray secure`.

        Raises:
            FailedPrecondition: Preflight checks failed, the token is rejected, or no other
                node responds through the tunnel.
            DrayError: A step failed; the command can be retried.
        """
        steps = self._steps
        token = Token.parse(text)
        if former is not None:
            check_can_migrate(former, self._layout, host)
        is_in_cluster, own_cluster_id = await asyncio.to_thread(self._find_cluster, token, former)
        has_scheduler = await asyncio.to_thread(self._layout.scheduler_settings_file.exists)
        is_promoted = is_in_cluster and is_manager and not has_scheduler
        admitted, is_rejoining = None, False
        if is_in_cluster and not is_promoted:
            admitted = await self._redeem_token(host, text, options, own_cluster_id)
            is_rejoining = is_manager and await self._reset_etcd_if_not_member(options, admitted)
            if not is_rejoining:
                return await self._renew_certificate(admitted, has_scheduler=has_scheduler)
        steps.is_existing_member = former is not None or is_promoted or is_rejoining
        address = await steps.resolve_advertise_address(options, [host])
        obstacles = await steps.check_preflight(
            options, address, is_manager=is_manager, ranges=(), encryption=EncryptionNeed.UNKNOWN
        )
        if admitted is None:  # a token may be good for one use
            admitted = await self._redeem_token(host, text, options, own_cluster_id, obstacles)
        keys = admitted.reply.manager_keys
        self._check_token_kind(has_keys=keys is not None, is_manager=is_manager)
        managers = _list_managers(host, admitted)
        is_new_role = not steps.is_existing_member or is_promoted
        address = await self._check_against_cluster(
            host, options, admitted, is_manager=is_manager, is_new_role=is_new_role
        )
        await self._check_etcd_version(keys if is_manager else None, address)
        await steps.begin_setup("join", options)
        schedulers = (*admitted.reply.schedulers, str(host))
        if is_manager and keys is not None:
            await self._become_manager(options, address, keys, admitted)
            schedulers = (str(HostPort(address, API_PORT)), *schedulers)
        elif former is not None:
            await steps.remove_scheduler()
        elif is_mesh_address(address):  # it may not reach the advertised ones
            schedulers = (str(host), *schedulers)
        await asyncio.to_thread(steps.write_node_certificate, admitted.tls)
        await steps.start_node("join", options, address, tuple(dict.fromkeys(schedulers)))
        await steps.wait_until_joined(() if is_mesh_address(address) else managers)
        if not steps.is_existing_member:
            others = [manager for manager in managers if manager.host != address]
            await verify_link(steps, address, others, admitted.tls, is_manager=is_manager)
        await steps.finish_setup()
        return JoinedNode(admitted.reply.name, is_manager=is_manager)

    async def _check_against_cluster(
        self,
        host: HostPort,
        options: HostOptions,
        admitted: JoinResult,
        *,
        is_manager: bool,
        is_new_role: bool,
    ) -> str:
        """Run the checks that need the cluster's settings; return the address to advertise."""
        steps = self._steps
        address = await steps.resolve_advertise_address(options, _list_managers(host, admitted))
        async with Client([host], tls=admitted.tls) as client:
            cluster = (await client.get_cluster_info()).cluster
        assert cluster is not None, "a cluster without a record"
        if is_new_role:
            address = await confirm_address(
                steps, options, address, admitted, cluster, is_manager=is_manager
            )
        ranges, need = (cluster.range_cidr, cluster.vip_range_cidr), _get_encryption_need(cluster)
        await steps.check_preflight(
            options, address, is_manager=is_manager, ranges=ranges, is_new=False, encryption=need
        )
        return address

    async def _renew_certificate(self, admitted: JoinResult, *, has_scheduler: bool) -> JoinedNode:
        """Restart the node daemon with its new certificate; a removed one becomes a new node."""
        steps = self._steps
        was_removed = await asyncio.to_thread(steps.was_node_removed)
        if has_scheduler and was_removed:
            steps.report_progress(
                "warning: this manager was removed, and only its node daemon rejoins; to add its "
                "etcd again, join with --manager and a token from `dray token --manager`"
            )
        await asyncio.to_thread(steps.write_node_certificate, admitted.tls)
        await steps.service_manager.restart("node")
        if was_removed:
            await steps.wait_until_joined()
            await steps.service_manager.restart_if_running("docker-api")  # it has read the old id
        return JoinedNode(admitted.reply.name, is_certificate_renewal=not was_removed)

    def _find_cluster(self, token: Token, former: LegacyNode | None) -> tuple[bool, str]:
        """Return whether this host is in a cluster, and its id unless the token's CA shows it."""
        is_known = self._is_in_cluster_of_token(token)
        if is_known or former is not None:
            return is_known, ""
        # The CA may have been rotated while the host was off.
        cluster_id = read_cluster_membership(self._layout).cluster_id
        return bool(cluster_id), cluster_id

    def _check_token_kind(self, *, has_keys: bool, is_manager: bool) -> None:
        """Refuse a worker token for a manager; warn about a manager token for a worker."""
        if is_manager and not has_keys:
            raise FailedPrecondition(
                "this token is for workers", hint="`dray token --manager` creates one for managers"
            )
        if has_keys and not is_manager:
            self._steps.report_progress(
                "this host becomes a worker, although the token is for managers: add "
                "--manager to make it one"
            )

    async def _redeem_token(
        self,
        host: HostPort,
        token_text: str,
        options: HostOptions,
        cluster_id: str,
        obstacles: Sequence[PreflightFinding] = (),
    ) -> JoinResult:
        """Exchange the token for a certificate.

        `cluster_id` is the host's cluster, if any; `obstacles` keep the host from encrypting.
        """
        try:
            return await self._request_certificate(host, token_text, options, cluster_id, obstacles)
        except PermissionDenied as error:
            if (
                REMOVED_NODE_ERROR_KEY not in error.context
                or not await self._steps.retire_node_id()
            ):
                raise
        return await self._request_certificate(host, token_text, options, cluster_id, obstacles)

    async def _request_certificate(
        self,
        host: HostPort,
        token_text: str,
        options: HostOptions,
        cluster_id: str,
        obstacles: Sequence[PreflightFinding],
    ) -> JoinResult:
        node_id = await asyncio.to_thread(self._steps.ensure_node_id)
        key = await asyncio.to_thread(self._steps.ensure_join_key)
        previous = await asyncio.to_thread(self._steps.read_node_certificate)
        try:
            return await join_with_token(
                host,
                token_text,
                node_id=node_id,
                node_name=options.name,
                cluster_id=cluster_id,
                key=key,
                previous=previous,
                cannot_encrypt=bool(obstacles),
            )
        except FailedPrecondition as error:
            if error.context.get("field") == "cannot_encrypt":
                problems = report(replace(finding, is_fatal=True) for finding in obstacles)
                raise FailedPrecondition(f"{error.message}:\n{problems}") from error
            if not cluster_id:
                raise
            raise FailedPrecondition(
                "this host belongs to a cluster already, and this token is not for returning "
                f"to it: {error.message}",
                hint="to return, use a token of its own cluster (`dray token`); to join another "
                "cluster, run `dray leave` first",
            ) from error

    async def _reset_etcd_if_not_member(self, options: HostOptions, admitted: JoinResult) -> bool:
        """Set this manager's etcd data aside if it is no longer a member; return whether it was.

        That happens after another manager was restored from a backup, or when its CA has been
        retired. It then replicates the data from the others.
        """
        keys = admitted.reply.manager_keys
        if keys is None:
            return False
        address = await self._steps.resolve_advertise_address(options)
        signer = await asyncio.to_thread(self._etcd_certificate_issuer_id)
        tls = await asyncio.to_thread(self._install_manager_keys, keys, address)
        urls = ",".join(keys.store_urls)
        name, _ = await asyncio.to_thread(read_member_name_and_address, self._layout)
        if await asyncio.to_thread(is_etcd_member, urls, tls, name or options.name):
            if signer not in ("", read_issuer_id(tls.cert)):  # both still use the old CA
                await self._steps.service_manager.restart("etcd")
                await self._steps.service_manager.restart("scheduler")
            return False
        self._steps.report_progress(
            "etcd on this host is no longer a member of the cluster, and joins as a new one"
        )
        await self._steps.service_manager.stop("scheduler")
        await self._steps.service_manager.stop("etcd")
        await asyncio.to_thread(move_etcd_data_aside, self._layout, "join")
        return True

    def _etcd_certificate_issuer_id(self) -> str:
        """Return the id of the CA that signed the local etcd's certificate; empty if none."""
        try:
            return read_issuer_id(self._layout.etcd_tls_files.cert.read_bytes())
        except OSError, InvalidRequest:  # a missing or damaged file counts as none
            return ""

    def _install_manager_keys(self, keys: ManagerKeys, address: str) -> Tls:
        """Write a manager's keys, and return its etcd client credentials."""
        layout = self._layout
        layout.manager_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(layout.secrets_key_file, keys.secrets_key)
        ca_bundle = CaBundle.from_pem(keys.store_authority, keys.store_authority_key)
        write_etcd_ca(layout, ca_bundle)
        now_unix_s = self._steps.clock.unix_s()
        issue_etcd_certificate(layout, ca_bundle, address, now_unix_s, keys.store_endorsements)
        return layout.etcd_tls_files.read()

    async def _check_etcd_version(self, keys: ManagerKeys | None, address: str) -> None:
        """Refuse an etcd that cannot join the cluster's, before this host keeps any of its keys."""
        if keys is None:  # a worker
            return
        now_unix_s = self._steps.clock.unix_s()
        tls = await asyncio.to_thread(issue_temporary_credentials, keys, address, now_unix_s)
        await check_etcd_version(",".join(keys.store_urls), tls)

    async def _become_manager(
        self, options: HostOptions, address: str, keys: ManagerKeys, admitted: JoinResult
    ) -> None:
        """Add the local etcd to the cluster's, and start a scheduler."""
        tls = await asyncio.to_thread(self._install_manager_keys, keys, address)
        await join_etcd(self._steps, ",".join(keys.store_urls), tls, options.name, address)
        await self._steps.start_scheduler("join", address, admitted.tls)

    def _is_in_cluster_of_token(self, token: Token) -> bool:
        """Return whether this host belongs to the cluster of a token already."""
        from cryptography import x509

        files = self._layout.node_tls_files
        if self._layout.setup_marker_file.exists() or not self._layout.node_settings_file.exists():
            return False
        try:
            trusted_cas = x509.load_pem_x509_certificates(files.ca.read_bytes())
        except OSError, ValueError:  # without a readable CA, it is in no cluster
            return False
        token_ca_key = encode_compressed_public_key(token.ca_public_key)
        return any(
            encode_compressed_public_key(certificate.public_key()) == token_ca_key  # type: ignore[arg-type]
            for certificate in trusted_cas
        )


def _get_encryption_need(cluster: ClusterRecord) -> EncryptionNeed:
    return EncryptionNeed.REQUIRED if list_key_numbers(cluster.encryption) else EncryptionNeed.NONE


def _describe_encryption(
    cluster: ClusterRecord, requested: bool | None, obstacles: Sequence[PreflightFinding]
) -> str:
    """Return a cluster's encryption; as a warning with its fix if that was not requested."""
    if cluster.encryption is not None and cluster.encryption.is_enforced:
        if requested is False:
            return (
                "warning: this cluster stays encrypted; to change it: "
                "dray cluster network encrypt --off"
            )
        return f"{'traffic':<10} encrypted between nodes, with WireGuard"
    if requested is False:
        return f"{'traffic':<10} not encrypted between nodes"
    headline = "warning: traffic between containers on different nodes is NOT ENCRYPTED"
    if not obstacles:
        return (
            f"{headline}, since this cluster existed before; to change it: "
            "dray cluster network encrypt"
        )
    return (
        f"{headline}, because of this host:\n{report(obstacles)}\n"
        "then switch encryption on:\n  dray cluster network encrypt\n"
        "No other node can join until then, unless you accept plain text:\n"
        "  dray cluster network encrypt --off"
    )


def _list_managers(host: HostPort, admitted: JoinResult) -> list[HostPort]:
    """Return the schedulers in the order in which they determine this host's address.

    Nodes talk to the addresses that managers advertise. The one that the user gave may be another,
    such as a manager's public address, and then comes last.
    """
    advertised = list_advertised(admitted)
    return sorted(
        {*advertised, host},
        key=lambda manager: (manager not in advertised, manager != host, str(manager)),
    )
