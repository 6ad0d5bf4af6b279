"""Wires the scheduler's components together, and starts and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import random
import secrets
import weakref
from collections.abc import AsyncIterator, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import grpc

from dray import __version__
from dray.addresses import HostPort, is_ip, is_loopback, parse_service_url
from dray.clock import Clock, SystemClock, sleep_in_step
from dray.daemon.heaps import trim_heaps
from dray.daemon.log import Logger
from dray.daemon.metrics_server import MetricsServer
from dray.daemon.tasks import LoopSupervisor
from dray.errors import DrayError
from dray.machine.etcd_disk import full_etcd_disk
from dray.model import ClusterRecord
from dray.names import RandomIds, SchedulerId
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.access.certificates import CertificateIssuer
from dray.scheduler.access.etcd_certificates import EtcdCertificateSync, stop_etcd
from dray.scheduler.access.secrets_keys import SecretsKeySync
from dray.scheduler.api.managers import ManagerService, compare_generations
from dray.scheduler.api.service import SERVICE_NAME, add_cluster_service
from dray.scheduler.application.feature import Application, Daemon, LeadingDaemon, Loops
from dray.scheduler.commands.contents import build_content_reader
from dray.scheduler.features.alerts.feature import ALERTS
from dray.scheduler.features.autoscaling.feature import AUTOSCALING
from dray.scheduler.features.cluster.feature import CLUSTER
from dray.scheduler.features.cluster_backups.feature import (
    CLUSTER_BACKUPS,
)
from dray.scheduler.features.containers.feature import CONTAINERS
from dray.scheduler.features.controls.feature import CONTROLS
from dray.scheduler.features.credentials.feature import CREDENTIALS
from dray.scheduler.features.directories.feature import DIRECTORIES
from dray.scheduler.features.history.feature import HISTORY
from dray.scheduler.features.images.feature import IMAGES
from dray.scheduler.features.ingress.feature import INGRESS
from dray.scheduler.features.monitoring.feature import MonitoringService
from dray.scheduler.features.projects.feature import PROJECTS
from dray.scheduler.features.protection.feature import PROTECTION
from dray.scheduler.features.rebalancing.feature import REBALANCING
from dray.scheduler.features.reboots.feature import REBOOTS
from dray.scheduler.features.risks.feature import RISKS
from dray.scheduler.features.support.feature import SUPPORT
from dray.scheduler.features.sync.feature import SYNC
from dray.scheduler.features.sync.webhooks import WebhookServer
from dray.scheduler.features.takeovers.feature import TAKEOVERS
from dray.scheduler.features.upgrades.feature import UPGRADES
from dray.scheduler.features.usage.feature import USAGE
from dray.scheduler.features.volumes.feature import VOLUMES
from dray.scheduler.features.waits.feature import WAITS
from dray.scheduler.features.web.feature import WEB
from dray.scheduler.leader.election.absent_managers import (
    COMPARE_TIMEOUT_S,
    GenerationCheckDependencies,
    GenerationChecker,
    wait_for_local_address,
    wait_while_superseded,
)
from dray.scheduler.leader.election.driver import Candidate, Election, LeaderTerm
from dray.scheduler.leader.election.lease_keeper import RENEWAL_LATE_AFTER_TTL_FRACTION, LeaseKeeper
from dray.scheduler.leader.election.prober import LeaderHostFailureDetector, watch_leader
from dray.scheduler.leader.election.sole_lease import SoleLease
from dray.scheduler.leader.election.state_file import StateFile
from dray.scheduler.leader.gc_tuning import unfreeze_all
from dray.scheduler.leader.leadership import SchedulerLeadership, continue_planner_time
from dray.scheduler.leader.node_checks import NodeChecks
from dray.scheduler.leader.round import SchedulingLoop
from dray.scheduler.leader.store_maintenance import run_cleanup_loop, run_compaction_loop
from dray.scheduler.metrics import Metrics
from dray.scheduler.nodes.service import NodeService, SchedulerIdentity
from dray.scheduler.planning.placement.columns import arrays
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import CA_KEY
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import NO_SEALER, Sealer, read_keys
from dray.scheduler.store.etcd import EtcdCredentials, EtcdStore, EtcdTimeouts
from dray.scheduler.store.etcd.member_sync import (
    are_all_members_healthy,
    fetch_current_members_status,
    sync_member_addresses,
)
from dray.scheduler.store.etcd.members import EtcdMembershipClient
from dray.scheduler.store.etcd.space_recovery import run_space_recovery
from dray.scheduler.store.mirror import StoreCache
from dray.tls import (
    Tls,
    TlsFiles,
    add_health_and_reflection,
    client_channel,
    read_authority,
    server,
)
from dray.views import RoundStatus

# Problems are found in this order; services come last, so that they crowd out no others.
FEATURES: Final = (
    CLUSTER,
    CREDENTIALS,
    CLUSTER_BACKUPS,
    UPGRADES,
    REBOOTS,
    VOLUMES,
    SYNC,
    TAKEOVERS,
    INGRESS,
    WEB,
    IMAGES,
    DIRECTORIES,
    CONTAINERS,
    AUTOSCALING,
    REBALANCING,
    USAGE,
    HISTORY,
    RISKS,
    PROTECTION,
    ALERTS,
    SUPPORT,
    PROJECTS,
    CONTROLS,
    WAITS,
)
NODE_SERVICE_NAME: Final = "dray.api.v1.NodeService"
STOP_GRACE_S: Final = 2.0  # for calls in flight when the scheduler stops
STORE_RETRY_INTERVAL_S: Final = 1.0
_NO_STORE_HINT: Final = (
    "start the other managers; if the cluster was recovered without this one: `dray readdress "
    "ADDRESS`; if they are permanently lost: `dray cluster recover-quorum`"
)
STATUS_REFRESH_INTERVAL_S: Final = 1.0  # the API's view of nodes is refreshed at least this often
# Timeout of the election's etcd client: two renewals can fail before the lease is at risk.
ELECTION_TIMEOUT_FRACTION: Final = 0.4  # fraction of the lease TTL


@dataclass(frozen=True, slots=True)
class _Components:
    """The parts that live as long as the scheduler."""

    store: EtcdStore
    mirror: StoreCache
    election: Election
    leadership: SchedulerLeadership
    nodes: NodeService
    executor: ThreadPoolExecutor
    sealer: Sealer
    secrets_keys: SecretsKeySync | None


class Server:
    """One scheduler. `run` is called once."""

    def __init__(self, settings: SchedulerSettings, *, log: Logger) -> None:
        """Prepare a scheduler; nothing is opened before `run`."""
        self._settings = settings
        self._log = log
        self._clock: Clock = SystemClock()
        self._rng = random.Random()
        self._ids = RandomIds(secrets.randbits)
        self._metrics = Metrics()
        self._started_unix_s = self._clock.unix_s()
        self._etcd_clients: weakref.WeakSet[EtcdStore] = weakref.WeakSet()
        self._etcd_tls: Tls | None = None  # the current client certificate for etcd
        self._generation_checker: GenerationChecker | None = None  # only with a managed etcd

    async def run(self) -> None:
        """Serve, campaign and lead until cancelled.

        Raises:
            FailedPrecondition: A port, directory or file cannot be used, or the store holds no
                cluster.
            DrayError: An error that a restart does not fix; the message says what to do.
        """
        settings = self._settings
        if (files := self._etcd_tls_files) is not None:
            stop = partial(stop_etcd, files)
            await wait_while_superseded(_etcd_data_dir(files), stop, self._clock, self._log)
        tls = await _read_tls(settings.tls_files)
        self._etcd_tls = await asyncio.to_thread(self._read_etcd_tls)
        state_file = await asyncio.to_thread(StateFile.open, settings.data_dir, self._ids)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(state_file.close)
            parts = await stack.enter_async_context(self._open_components(state_file))
            certificates = await self._load_certificates(parts, state_file) if tls is None else None
            if files is not None and certificates is not None and certificates.has_managed_etcd:
                if is_ip(settings.advertise.host):
                    await wait_for_local_address(settings.advertise.host, self._clock, self._log)
                self._generation_checker = self._new_generation_checker(parts, files, certificates)
            app = await self._build_application(parts, state_file, tls, certificates)
            stack.push_async_callback(app.peers.close)
            monitoring = MonitoringService(app, self._metrics, self._started_unix_s)
            parts.nodes.read_metrics = monitoring.read
            parts.nodes.serve_webhook = app.get(WebhookServer).serve
            await stack.enter_async_context(self._serve_grpc(parts, app, tls))
            metrics = MetricsServer(monitoring.create_collector, settings.metrics_listen)
            await asyncio.to_thread(metrics.start)
            stack.callback(metrics.stop)
            self._log.info(
                "scheduler started",
                scheduler_id=state_file.scheduler_id,
                address=str(settings.advertise),
                version=__version__,
            )
            await self._run_background_loops(parts, app)

    @property
    def _etcd_tls_files(self) -> TlsFiles | None:
        """The client TLS files for etcd; None if it uses a password or no authentication."""
        settings = self._settings
        if settings.etcd_ca is None or settings.etcd_cert is None or settings.etcd_key is None:
            return None
        return TlsFiles(settings.etcd_cert, settings.etcd_key, settings.etcd_ca)

    def _read_etcd_tls(self) -> Tls | None:
        if (files := self._etcd_tls_files) is not None:
            return files.read()
        authority = self._settings.etcd_ca
        return None if authority is None else read_authority(authority)

    async def _set_etcd_tls(self, tls: Tls) -> None:
        """Switch all etcd clients to new certificates."""
        self._etcd_tls = tls
        for store in tuple(self._etcd_clients):
            await store.set_tls(tls)

    @contextlib.asynccontextmanager
    async def _open_components(self, state_file: StateFile) -> AsyncIterator[_Components]:
        """Make the parts that live as long as the scheduler."""
        sealer = await _read_sealer(self._settings.secrets_key)
        ttl_s = math.ceil(self._settings.lease_ttl_s)
        call_s = ttl_s * ELECTION_TIMEOUT_FRACTION
        # Half the timeout per server: a slow disk responds late, and retries make it slower.
        half_s = call_s / 2
        election_timeouts = EtcdTimeouts(
            call_s, attempt_s=half_s, write_s=call_s, idempotent_write_s=half_s, connect_s=half_s
        )
        store, election_store = (
            self._new_store_client(None),
            self._new_store_client(election_timeouts),
        )
        # The election's attempts are too short for servers that are all slow: the keeper's wait.
        late_s = ttl_s * (1 - RENEWAL_LATE_AFTER_TTL_FRACTION)
        keeper_timeouts = replace(election_timeouts, call_s=late_s, attempt_s=late_s)
        keeper = LeaseKeeper(
            lambda: self._new_store_client(keeper_timeouts),
            ttl_s=ttl_s,
            clock=self._clock,
            log=self._log,
        )
        executor = ThreadPoolExecutor(1, thread_name_prefix="plan")
        mirror = StoreCache(store, clock=self._clock, rng=self._rng, log=self._log)
        candidate = Candidate(state_file.scheduler_id, self._settings.advertise, __version__)
        election = Election(
            candidate,
            store=election_store,
            mirror=mirror,
            memory=state_file,
            ttl_s=ttl_s,
            clock=self._clock,
            log=self._log,
            keeper=keeper,
        )
        leadership = SchedulerLeadership(mirror, state_file.scheduler_id)
        nodes = NodeService(
            SchedulerIdentity(state_file.scheduler_id, __version__),
            store=store,
            snapshot=lambda: mirror.snapshot,
            wait_revision=mirror.wait_revision,
            leadership=leadership,
            read_content=build_content_reader(store, sealer),
            note_leader=LeaderHostFailureDetector(
                election, mirror, self._clock
            ).record_probe_result,
            random_bits=secrets.randbits,
            clock=self._clock,
            log=self._log,
        )
        leadership.describe_arrivals = nodes.transfers.images.describe_arrivals
        secrets_keys = (
            SecretsKeySync(sealer, path, state_file.scheduler_id, store, self._log)
            if (path := self._settings.secrets_key) is not None
            else None
        )
        try:
            async with keeper.run_in_thread():
                yield _Components(
                    store, mirror, election, leadership, nodes, executor, sealer, secrets_keys
                )
        finally:
            executor.shutdown(wait=False, cancel_futures=True)
            await election_store.close()
            await store.close()

    async def _load_certificates(
        self, parts: _Components, state_file: StateFile
    ) -> CertificateIssuer | None:
        """Return the certificate issuer; None if the cluster has no CA.

        A scheduler that listens beyond loopback without TLS files or `insecure` needs the issuer,
        so this waits for the store.

        Raises:
            FailedPrecondition: This scheduler cannot decrypt the CA's key.
        """
        if self._settings.insecure or is_loopback(self._settings.listen.host):
            return None
        while True:
            try:
                item = (await parts.store.get(CA_KEY)).item
                if parts.secrets_keys is not None:
                    await (
                        parts.secrets_keys.load_from_store()
                    )  # a newer key may have encrypted the CA
                break
            except DrayError as error:
                if not error.retryable:
                    raise
                self._log.warning("etcd does not respond", error=str(error), hint=_NO_STORE_HINT)
                await self._clock.sleep(STORE_RETRY_INTERVAL_S)
        if item is None:
            return None
        record = decode_as(item, AuthorityRecord)
        return CertificateIssuer(
            state_file.scheduler_id,
            parts.sealer,
            self._clock.unix_s,
            record,
            self._settings.certificate_life_s,
        )

    def _new_generation_checker(
        self, parts: _Components, files: TlsFiles, certificates: CertificateIssuer
    ) -> GenerationChecker:
        """Build the check that stops this manager if the cluster was recovered without it."""
        address = self._settings.advertise

        async def compare(peer: HostPort, cluster: ClusterRecord) -> int | None:
            tls = certificates.client_tls()
            return await compare_generations(peer, tls, cluster, address, COMPARE_TIMEOUT_S)

        async def member_hosts() -> set[str]:
            members = await parts.store.members()
            return {parse_service_url(url).address.host for m in members for url in m.peer_urls}

        return GenerationChecker(
            GenerationCheckDependencies(
                address,
                self._settings.data_dir / "managers.json",
                _etcd_data_dir(files),
                parts.store,
                parts.mirror,
                compare,
                member_hosts,
                partial(stop_etcd, files),
                self._clock,
                self._log,
            )
        )

    async def _campaign(self, parts: _Components, app: Application) -> None:
        """Take part in elections, once it is known that no other manager has superseded this."""
        if self._generation_checker is not None:
            await self._generation_checker.first_check_done.wait()
        await parts.election.run(lambda term: self._run_leader_term(parts, app, term))

    def _new_store_client(self, limits: EtcdTimeouts | None) -> EtcdStore:
        password = self._settings.etcd_password.get_secret_value()
        # A client created later starts with the servers that the others have discovered.
        known = next((client.addresses for client in tuple(self._etcd_clients)), None)
        store = EtcdStore(
            known or [url.address for url in self._settings.etcd],
            self._etcd_tls,
            insecure=self._settings.insecure,
            rng=self._rng,
            limits=limits,
            log=self._log,
            login=EtcdCredentials(user, password) if (user := self._settings.etcd_user) else None,
        )
        self._etcd_clients.add(store)
        return store

    async def _build_application(
        self,
        parts: _Components,
        state_file: StateFile,
        tls: Tls | None,
        certificates: CertificateIssuer | None,
    ) -> Application:
        settings = self._settings
        callers = Authenticator(
            lambda: parts.mirror.snapshot, has_authority=certificates is not None, clock=self._clock
        )

        def channel_to(address: HostPort) -> grpc.aio.Channel:
            client_tls = tls if certificates is None else certificates.client_tls()
            return client_channel(address, client_tls, insecure=settings.insecure)

        has_store = certificates is not None and certificates.has_managed_etcd
        runs_store = has_store and self._etcd_tls_files is not None
        remote_urls = (str(url) for url in settings.etcd if not is_loopback(url.address.host))
        fetch_status = partial(fetch_current_members_status, parts.store, settings.etcd[0].address)
        can_write_key_file = await asyncio.to_thread(_is_directory_writable, settings.secrets_key)
        environment = SchedulerEnvironment(
            scheduler_id=state_file.scheduler_id,
            version=__version__,
            store=parts.store,
            mirror=parts.mirror,
            leadership=parts.leadership,
            relays=parts.nodes.relays,
            clock=self._clock,
            log=self._log,
            ids=self._ids,
            random_bytes=secrets.token_bytes,
            transfers=parts.nodes.transfers,
            sealer=parts.sealer,
            placement_rules=settings.placement_rules,
            host_if_etcd_disk_full=full_etcd_disk,
            authenticator=callers,
            certificates=certificates,
            store_urls=tuple(remote_urls),
            can_write_key_file=can_write_key_file,
            remove_etcd_member=self._remove_etcd_member if runs_store else None,
            etcd_client_chain=lambda: b"" if self._etcd_tls is None else self._etcd_tls.cert,
            etcd_members_status=fetch_status if runs_store else None,
            scratch_directory=settings.data_dir,
        )
        return Application(environment, channel_to, FEATURES)

    @contextlib.asynccontextmanager
    async def _serve_grpc(
        self, parts: _Components, app: Application, tls: Tls | None
    ) -> AsyncIterator[None]:
        """Serve users, nodes and other managers until the block exits."""
        certificates, callers = app.environment.certificates, app.environment.authenticator
        assert callers is not None
        server_tls = tls if certificates is None else certificates.server_tls
        bound = server(self._settings.listen, server_tls, insecure=self._settings.insecure)
        add_cluster_service(bound.server, app)
        parts.nodes.add_to(bound.server, callers)
        if self._generation_checker is not None:
            ManagerService(
                callers,
                lambda: parts.mirror.snapshot.cluster,
                self._generation_checker.handle_peer_generation,
            ).add_to(bound.server)
        add_health_and_reflection(bound, (SERVICE_NAME, NODE_SERVICE_NAME))
        await bound.server.start()
        try:
            yield
        finally:
            await bound.server.stop(STOP_GRACE_S)

    async def _remove_etcd_member(self, name: str, dry_run: bool) -> None:
        """Remove a node's etcd member, if it has one, unless that is the last member."""
        known = {address: None for store in self._etcd_clients for address in store.addresses}
        members = EtcdMembershipClient(tuple(known), self._etcd_tls)
        try:
            if len(await members.list()) > 1:
                await members.remove(name, dry_run=dry_run)
        finally:
            await members.close()

    async def _run_background_loops(self, parts: _Components, app: Application) -> None:
        scheduler_id, certificates = app.environment.scheduler_id, app.environment.certificates
        supervisor = LoopSupervisor(clock=self._clock, rng=self._rng, log=self._log)
        supervisor.add("mirror", parts.mirror.run)
        supervisor.add("election", lambda: self._campaign(parts, app))
        if self._generation_checker is not None:
            supervisor.add("absent managers", self._generation_checker.run)
        supervisor.add(
            "leader watch",
            lambda: watch_leader(
                parts.mirror,
                scheduler_id,
                parts.election.report_leader_dead,
                self._clock,
            ),
        )
        supervisor.add("news", lambda: self._refresh_status(parts))
        supervisor.add("etcd space", lambda: self._recover_etcd_space(parts, scheduler_id))
        secrets_keys = parts.secrets_keys
        if secrets_keys is not None:
            supervisor.add("secrets keys", lambda: secrets_keys.run(parts.mirror, self._clock))
        if certificates is not None:
            supervisor.add("certificates", lambda: certificates.run(parts.mirror, self._clock))
        files = self._etcd_tls_files
        if files is not None and certificates is not None and certificates.has_managed_etcd:
            first = self._settings.etcd[0].address
            supervisor.add(
                "store members",
                lambda: sync_member_addresses(
                    first, lambda: self._etcd_tls, lambda: self._etcd_clients, self._clock
                ),
            )
            certificate_sync = EtcdCertificateSync(
                files,
                scheduler_id,
                parts.sealer,
                parts.store,
                self._set_etcd_tls,
                lambda: are_all_members_healthy(parts.store, self._etcd_tls),
                self._log,
            )
            supervisor.add(
                "store identity", lambda: certificate_sync.run(parts.mirror, self._clock)
            )
        daemon = Daemon(app, self._settings, self._metrics, parts.store)
        _add_loops(supervisor, (feature.loops(daemon) for feature in FEATURES))
        await supervisor.run()

    async def _recover_etcd_space(self, parts: _Components, scheduler_id: SchedulerId) -> None:
        def is_responsible() -> bool:
            leader = parts.leadership.leader()
            return leader is None or leader.scheduler_id == scheduler_id

        await run_space_recovery(
            parts.store, is_responsible, clock=self._clock, rng=self._rng, log=self._log
        )

    async def _run_leader_term(
        self, parts: _Components, app: Application, term: LeaderTerm
    ) -> None:
        """Run the leader's loops until the term ends."""
        streams = parts.nodes.begin_term(
            term.epoch, continue_planner_time(parts.mirror, self._clock)
        )
        parts.leadership.begin_term(streams)
        self._metrics.set_leading(True)
        daemon = LeadingDaemon(
            app, self._settings, self._metrics, parts.store, term, streams, parts.leadership
        )
        supervisor = LoopSupervisor(clock=self._clock, rng=self._rng, log=self._log)
        loading = asyncio.create_task(asyncio.to_thread(_import_numpy), name="load arrays")
        try:
            _add_loops(supervisor, [self._list_scheduling_loops(parts, daemon)])
            _add_loops(supervisor, (feature.leader_loops(daemon) for feature in FEATURES))
            await supervisor.run()
        finally:
            await asyncio.wait({loading})
            self._metrics.set_leading(False)
            parts.leadership.end_term()
            parts.nodes.end_term()
            unfreeze_all()

    def _list_scheduling_loops(self, parts: _Components, daemon: LeadingDaemon) -> Loops:
        """Return the leader's loops that belong to no feature."""
        environment, term, streams = daemon.app.environment, daemon.term, daemon.streams
        store, mirror, clock, log = parts.store, parts.mirror, self._clock, self._log
        node_checks = NodeChecks(environment)
        current: SchedulingLoop | None = None

        def on_news(status: RoundStatus | None) -> None:
            if status is None:
                environment.between_rounds.clear()
            else:
                environment.between_rounds.set()
            if current is None:
                parts.leadership.publish_state(status)
            else:
                parts.leadership.publish_state(
                    status,
                    current.pending_reasons,
                    current.notes_by_subject,
                    current.planned_revision,
                    current.planning_problems,
                    current.tasks,
                    replaced=current.replaced_tasks.by_service,
                )

        def rounds() -> SchedulingLoop:
            nonlocal current
            current = SchedulingLoop(
                term,
                store=parts.store,
                mirror=parts.mirror,
                streams=streams,
                checker=node_checks,
                executor=parts.executor,
                ids=self._ids,
                rules=self._settings.placement_rules,
                leader_name=str(self._settings.advertise),
                on_news=on_news,
                metrics=self._metrics,
                clock=self._clock,
                log=self._log,
            )
            return current

        sole_lease = SoleLease(term.epoch, parts.election, store, mirror, clock, log)
        grant = streams.lease_granter.run
        return {
            "nodes": partial(parts.nodes.run, streams),
            "rounds": lambda: rounds().run(),
            "successor images": node_checks.run,
            # An external etcd outlives this host, and a replacement would wait for the long lease.
            **({"sole lease": sole_lease.run} if environment.has_managed_etcd else {}),
            "grants": partial(grant, store, term.fence, mirror, sole_lease.is_valid),
            "compaction": partial(
                run_compaction_loop, store, mirror, metrics=self._metrics, clock=clock, log=log
            ),
            "clean-up": partial(run_cleanup_loop, store, mirror, clock=clock, log=log),
        }

    async def _refresh_status(self, parts: _Components) -> None:
        """Refresh the API's view of nodes, and the metrics, until cancelled."""
        while True:
            parts.leadership.publish_state()
            self._metrics.observe_nodes(parts.leadership.count_nodes_by_condition())
            self._metrics.set_revision(parts.mirror.revision)
            await sleep_in_step(self._clock, STATUS_REFRESH_INTERVAL_S)


def _add_loops(supervisor: LoopSupervisor, groups: Iterable[Loops]) -> None:
    for loops in groups:
        for name, loop in loops.items():
            supervisor.add(name, loop)


def _import_numpy() -> None:
    """Import numpy ahead of the first plan; followers never need it."""
    arrays.preload_numpy()
    trim_heaps()


def _etcd_data_dir(files: TlsFiles) -> Path:
    """Return the data directory of a managed etcd, which lies beside its certificates."""
    return files.ca.with_name("etcd")


def _is_directory_writable(path: Path | None) -> bool:
    """Return whether a file can be written again. systemd's credentials cannot."""
    return path is not None and os.access(path.parent, os.W_OK)


async def _read_sealer(path: Path | None) -> Sealer:
    if path is None:
        return NO_SEALER
    return Sealer(await asyncio.to_thread(read_keys, path), secrets.token_bytes)


async def _read_tls(files: TlsFiles | None) -> Tls | None:
    return None if files is None else await asyncio.to_thread(files.read)
