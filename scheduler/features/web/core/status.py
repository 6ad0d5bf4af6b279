"""Describes which nodes have confirmed that they serve the dashboard, and who is logged in."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import LoadedRoutes
from dray.cluster.web import WEB_SERVICE, mark_as_served
from dray.model import NodeCondition
from dray.scheduler.access.core.web_sessions import is_valid, list_valid_mappings
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import digest_web_route
from dray.scheduler.store.core.records import IngressKey
from dray.views import GetWebResponse, Role, WebNode

_SESSIONS_LISTED_MAX: Final = 1_000
_LOST_CONDITIONS: Final = frozenset({NodeCondition.DOWN, NodeCondition.UNREACHABLE})


def describe_web(state: ClusterState, caller: str) -> GetWebResponse:
    """Return what a user may know about the dashboard."""
    snapshot = state.snapshot
    if (web := snapshot.web) is None:
        return GetWebResponse()
    is_admin = caller in snapshot.users and snapshot.users[caller].role is Role.ADMIN
    sessions = [
        record.session
        for record in snapshot.web_sessions.values()
        if (is_admin or record.session.user == caller)
        and not record.is_link
        and is_valid(snapshot, record, state.now_unix_s)
    ]
    sessions.sort(key=lambda session: -session.created_unix_s)
    key = snapshot.ingress_keys.get(web.host, IngressKey(web.host))
    has_certificate = bool(key.public) and key.ends_unix_s > state.now_unix_s
    return GetWebResponse(
        host=web.host,
        allow=web.allow,
        session_ttl_s=web.session_ttl_s,
        provider=web.provider if is_admin and web.provider.issuer else None,
        mappings=tuple(r.mapping for r in list_valid_mappings(snapshot)) if is_admin else (),
        nodes=tuple(sorted(_list_nodes(state), key=lambda node: node.name)) if web.host else (),
        sessions=tuple(sessions[:_SESSIONS_LISTED_MAX]),
        certificate_problem=(
            "" if has_certificate or not web.host else key.problem or "it is being ordered"
        ),
    )


def _list_nodes(state: ClusterState) -> Iterator[WebNode]:
    if state.leader_state is None:
        return
    observed, digest = state.leader_state.observed, digest_web_route(state.snapshot)
    proxies = state.task_index.tasks_of_service(PROXY)
    for node_id in {item.node_id for item in proxies if not item.task.stop}:
        node, record = observed.nodes.get(node_id), state.snapshot.nodes.get(node_id)
        if node is None or record is None:
            continue
        loaded = (node.routes or {}).get(WEB_SERVICE) or LoadedRoutes(WEB_SERVICE)
        if node.condition in _LOST_CONDITIONS:
            yield WebNode(record.name, f"it is {node.condition.name.lower()}", is_lost=True)
        elif loaded.error or loaded.digest == mark_as_served(digest):
            yield WebNode(record.name, loaded.error)
        else:
            yield WebNode(record.name, node.ingress_error or "it has not confirmed it yet")
