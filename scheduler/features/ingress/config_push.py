"""Pushes routes and certificates to each ingress proxy over its node's stream."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import PROXY, logs_requests, proxy_options_of
from dray.cluster.node_messages import IngressConfig, WebServerConfig
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.names import NodeId
from dray.scheduler.access.core.web_sessions import find_enabled_web
from dray.scheduler.features.ingress.pem import jwk_thumbprint, load_private_key
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.state.core.ingress.routes import (
    certificates_within_size_limit,
    ingress_targets,
    list_open_route_problems,
    list_routes,
    select_served_keys,
)
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys
from dray.scheduler.store.mirror import StoreCache

POLL_INTERVAL_S: Final = 0.25
_EMPTY_CONFIG: Final = IngressConfig()


def proxy_nodes(tasks: TaskIndex | None) -> frozenset[NodeId]:
    """Return the nodes that are assigned a proxy task."""
    proxy_tasks = tasks.tasks_of_service(PROXY) if tasks is not None else ()
    return frozenset(placed.node_id for placed in proxy_tasks if not placed.task.stop)


async def push_proxy_configs(
    mirror: StoreCache,
    streams: NodeStreams,
    tasks: Callable[[], TaskIndex | None],
    sealer: Sealer,
    clock: Clock,
    log: Logger,
) -> None:
    """Send routes and certificates to the proxies whenever they change, until cancelled.

    Args:
        tasks: Returns the assigned tasks.
    """
    last_snapshot: Snapshot | None = None
    config, last_error = _EMPTY_CONFIG, ""
    last_version: tuple[int, int] | None = None
    last_tasks: TaskIndex | None = None
    while True:
        await sleep_in_step(clock, POLL_INTERVAL_S)
        try:
            snapshot, assigned = mirror.snapshot, tasks()
            if assigned is None:  # a new leader has not planned yet, and knows of no proxy
                continue
            version = (snapshot.revision, streams.opened_stream_count)
            if version == last_version and assigned is last_tasks:
                continue
            nodes = proxy_nodes(assigned)
            has_project = PROXY.project in snapshot.projects  # its tasks may outlive it
            if (
                nodes
                and has_project
                and (
                    last_snapshot is None
                    or not _has_same_ingress_inputs(last_snapshot, snapshot, config)
                )
            ):
                config = _build_config(snapshot, sealer, log)
                last_snapshot = snapshot
            for node_id in streams.connected_nodes():
                streams.send_ingress_config(node_id, config if node_id in nodes else _EMPTY_CONFIG)
            last_version, last_tasks = version, assigned
        except DrayError as error:  # the mirror is resyncing, or a key is missing
            if str(error) != last_error:
                last_error = str(error)
                log.warning("cannot send changes to the proxies", error=last_error)


def _has_same_ingress_inputs(one: Snapshot, other: Snapshot, config: IngressConfig) -> bool:
    """Return whether the ingress inputs are unchanged; snapshots share unchanged mappings."""
    closed = {target.service for target in config.targets if target.route.is_closed}
    return (
        one.services is other.services
        and one.ingress_keys is other.ingress_keys
        and one.projects is other.projects
        and one.web is other.web
        and _list_webhooks(one) == _list_webhooks(other)
        and list_open_route_problems(one) == list_open_route_problems(other)
        and all(
            list_routes(one, key) == list_routes(other, key)
            for key in {*differing_keys(one.rollouts, other.rollouts), *closed}
            if key in one.services
        )
    )


def _list_webhooks(snapshot: Snapshot) -> set[str]:
    return {project for project, sync in snapshot.syncs.items() if sync.has_webhook}


def _build_config(snapshot: Snapshot, sealer: Sealer, log: Logger) -> IngressConfig:
    """Build the configuration that all proxies get.

    Raises:
        FailedPrecondition: This scheduler can open none of the keys.
    """
    stored = (snapshot.ingress_keys.get(IngressKey.ACCOUNT), *select_served_keys(snapshot))
    keys = _decrypt_keys([key for key in stored if key is not None and key.public], sealer, log)
    account = keys.pop(IngressKey.ACCOUNT, None)
    routes, certificates = ingress_targets(snapshot), certificates_within_size_limit(keys.values())
    routes_lost = sum(len(service.spec.dray.ingress) for service in snapshot.services.values())
    routes_lost -= sum(target.service in snapshot.services for target in routes)
    if routes_lost or len(certificates) < len(keys):
        lost = {"routes": routes_lost, "certificates": len(keys) - len(certificates)}
        log.warning("proxy config too large; largest entries omitted", **lost)
    project = snapshot.projects[PROXY.project].spec
    options = proxy_options_of(project)
    web = find_enabled_web(snapshot)
    return IngressConfig(
        routes,
        certificates,
        "" if account is None else jwk_thumbprint(load_private_key(account.private_key)),
        is_served=True,
        has_access_log=logs_requests(project),
        trusted_proxies=options.trusted_proxies,
        proxy_protocol_from=options.proxy_protocol_from,
        kept_headers=options.kept_headers,
        web=None if web is None else WebServerConfig(web.host, web.key, bool(web.provider.issuer)),
    )


def _decrypt_keys(keys: list[IngressKey], sealer: Sealer, log: Logger) -> dict[str, IngressKey]:
    """Return the decrypted keys by name, skipping damaged ones.

    Raises:
        FailedPrecondition: None can be decrypted. This scheduler then has the wrong secrets key,
            and the proxies should keep their current certificates.
    """
    decrypted: dict[str, IngressKey] = {}
    damaged: list[FailedPrecondition] = []
    for key in keys:
        try:
            decrypted[key.name] = sealer.unseal(key)
        except FailedPrecondition as error:
            damaged.append(error)
    if damaged and not decrypted:
        raise damaged[0]
    for failure in damaged:
        log.warning("certificate omitted from proxy config", error=str(failure))
    return decrypted
