"""Tables of docs/reference/limits.md, with the values that the code uses."""

from __future__ import annotations

import dataclasses
import inspect

from dray.cli.workflows.ingress import proxy_options
from dray.cluster import port_ranges
from dray.compose.canonical.long_syntax import SERVICE_PORTS_MAX
from dray.compose.checks import network_limits
from dray.compose.checks.exposure import _PAGE_BYTES_MAX
from dray.compose.project import contradictions
from dray.compose.schema.xdray_keys import LIST_LENGTH_MAX
from dray.convert import wire
from dray.deploy.images import build_variables
from dray.host.store.backup import prune_backups
from dray.host.store.settings import BACKEND_QUOTA_BYTES
from dray.host.supervision.processes import LOG_BYTES_MAX
from dray.model import ClusterLimits, facts
from dray.node.agent.logs.core import LOGS_MAX, LogRetention
from dray.node.dns.core.rate_limit import QUERIES_PER_S
from dray.node.dns.core.resolver import RECORD_TTL_S
from dray.node.features.ingress.core.restrictions import (
    AUTH_CONNECT_TIMEOUT_S,
    AUTH_RESPONSE_TIMEOUT_S,
)
from dray.node.features.ingress.core.upstreams import STREAM_CLOSE_DELAY_H
from dray.node.gossip.core.facts import packing
from dray.node.gossip.core.members.roster import KNOWN_MEMBERS_MAX
from dray.node.network.core import ipam
from dray.node.network.core.table import ruleset
from dray.node.session.relays import CONCURRENT_RELAYS_MAX
from dray.node.volumes.local import store
from dray.scheduler.commands import commit
from dray.scheduler.commands.core.rules.revision_files import KEPT_FILES_BYTES_MAX
from dray.scheduler.features.credentials.core import deploy_keys
from dray.scheduler.features.credentials.deploy_keys import _OIDC_SESSION_TTL_S
from dray.scheduler.features.history.core import recorder, retention
from dray.scheduler.features.sync.core import build_log, changes, release, tree
from dray.scheduler.features.sync.core.previews import branches
from dray.scheduler.features.sync.git import GitLimits
from dray.scheduler.leader.store_maintenance import COMPACTION_INTERVAL_S, HISTORY_RETENTION_S
from dray.scheduler.nodes.relays import RELAYS_MAX
from dray.scheduler.planning.reconcile.jobs import RUN_HISTORY_MAX
from dray.scheduler.planning.round.set_peers import SPREAD_MEMBERS_MAX
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.state.core.ingress import routes
from dray.scheduler.store.core.keys import _REMOVED_NODE_SLOTS
from dray.scheduler.store.core.releases import RELEASES_MAX
from tests.tools.manual.markdown import table


def format_size(size_bytes: int) -> str:
    """Return a size in the unit in which the code states it."""
    for unit, factor in (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if size_bytes % factor == 0 and size_bytes % 1_000:
            return f"{size_bytes // factor} {unit}"
    return f"{size_bytes / 1e6:g} MB" if size_bytes >= 1e6 else f"{size_bytes / 1e3:g} kB"


def format_time(time_s: float) -> str:
    """Return a duration in the largest unit that divides it."""
    for unit, unit_s in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if time_s % unit_s == 0:
            return f"{time_s / unit_s:g} {unit}{'s' * (time_s != unit_s)}"
    return f"{time_s:g} s"


def read_default(setting: str) -> object:
    """Return the default of a scheduler's setting."""
    return next(f.default for f in dataclasses.fields(SchedulerSettings) if f.name == setting)


def render_projects() -> str:
    """Return the limits under the heading Projects and users."""
    cluster = ClusterLimits()
    rows = {
        "a service, with its environment": f"{format_size(wire.SERVICE_SPEC_BYTES_MAX)}",
        "a secret or config": f"{format_size(wire.CONTENT_BYTES_MAX)}",
        "a build secret in a variable or SOPS file": format_size(
            build_variables._VARIABLE_BYTES_MAX
        ),
        "replicas": (
            f"{cluster.tasks_per_node_max} per node, {contradictions.REPLICAS_MAX:,} per service"
        ),
        "a project": (
            f"{contradictions.SERVICES_MAX:,} services, {format_size(wire.PROJECT_BYTES_MAX)}; its "
            "[files](compose.md#size-limits) have limits too"
        ),
        "all projects": (
            f"{100 * commit._QUOTA_FRACTION_MAX:.0f} % of etcd's quota, which is "
            f"{format_size(BACKEND_QUOTA_BYTES)} by default"
        ),
        "deploy keys": f"{deploy_keys._KEYS_PER_USER_MAX} per user, {deploy_keys.KEYS_MAX} in all",
        "a command that logged in by OIDC": f"{format_time(_OIDC_SESSION_TTL_S)}",
        "open logs, shells, copies and forwarded connections": (
            f"{CONCURRENT_RELAYS_MAX} per node and {RELAYS_MAX} in the cluster. A tenant may use "
            "half of each"
        ),
        "a tenant's routes, certificates, service addresses and ports": (
            "half of those that other projects do not use"
        ),
        "members of a set that are spread": f"{SPREAD_MEMBERS_MAX}",
    }
    return table(("what", "maximum"), rows.items())


def render_ingress() -> str:
    """Return the limits under the heading Ingress."""
    rows = {
        "routes": (
            f"{LIST_LENGTH_MAX} per service; {routes.ROUTES_PER_MESSAGE_MAX:,} or "
            f"{format_size(routes.ROUTES_BYTES_MAX)} in all"
        ),
        "a route's `unavailable_page`": f"{format_size(_PAGE_BYTES_MAX)}",
        "entries of `allow`; headers of `forward_auth`": f"{LIST_LENGTH_MAX} each",
        "a request's wait for `forward_auth`": (
            f"{format_time(AUTH_CONNECT_TIMEOUT_S)} to connect, and "
            f"{format_time(AUTH_RESPONSE_TIMEOUT_S)} for the response"
        ),
        "certificates": (
            f"{format_size(routes.CERTIFICATES_BYTES_MAX)}: about 840 public or 2,800 local names"
        ),
        "trusted proxies": f"{proxy_options.NETWORKS_MAX} addresses or networks",
        "a WebSocket, after routes or certificates change": (
            f"{format_time(STREAM_CLOSE_DELAY_H * 3_600)}"
        ),
        "a request's wait for a container": (
            f"`stop_grace_period` plus the longer of {format_time(routes.START_MIN_S)} and "
            f"`start_period` + `retries` × `interval`; at most {format_time(routes.WAIT_MAX_S)}"
        ),
    }
    return table(("what", "maximum"), rows.items())


def render_network() -> str:
    """Return the limits under the heading Network."""
    rows = {
        "load-balanced containers per service": (
            f"{ruleset.BACKENDS_MAX:,}; {ruleset.BACKENDS_WITHOUT_LIST_MAX:,} on a node with "
            "nftables before 1.0.6 or after 1.1.3"
        ),
        "published ports per node": (
            f"{port_ranges.SINGLE_PORTS_MAX:,}, and {port_ranges.LONG_RANGES_MAX} [long "
            "ranges](../concepts/networking.md#port-ranges)"
        ),
        "published ports per service": (
            f"{port_ranges.INGRESS_ENTRIES_MAX} separate ports or ranges, not counting `mode: "
            f"host`; {SERVICE_PORTS_MAX:,} ports in a file's ranges"
        ),
        "networks; aliases per service": (
            f"{network_limits.NETWORKS_MAX}; {network_limits.ALIASES_MAX}, each counted once per "
            "network"
        ),
        "name of a network, alias or port": (
            f"{network_limits.NAME_BYTES_MAX} bytes. DNS clients look up at most 63 between two "
            "dots"
        ),
        "ports with SRV records per service": f"{packing.PORTS_MAX}",
        "new DNS queries per client": (
            f"{QUERIES_PER_S:,.0f} per second; the cluster's records have a TTL of "
            f"{format_time(RECORD_TTL_S)}"
        ),
        "gossip record of a service on one node": (
            f"{format_size(network_limits.RECORD_BYTES_MAX)}: its ports, twice its names, and 25 "
            "bytes per replica. Above about 390 replicas on a node, they have no AAAA records"
        ),
        "gossip records of a node": (
            f"{format_size(facts.FACTS_BYTES_MAX)}, of which a small service takes about 100 "
            "bytes. A task that does not fit does not serve, and says why"
        ),
        "reuse of a container's address": (
            f"after {format_time(ipam.QUARANTINE_S)}, or after "
            f"{format_time(ipam.QUARANTINE_MIN_S)} when no other is free"
        ),
        (
            "reserved addresses of [members](../concepts/networking.md#members-of-a-set) without "
            "a task"
        ): (
            f"{ipam.ABSENT_RESERVATIONS_MAX} per node; the oldest is reused when no other address "
            "is free"
        ),
    }
    return table(("what", "limit"), rows.items())


def render_syncs() -> str:
    """Return the limits under the heading Git syncs."""
    git = GitLimits()
    rows = {
        "syncs": (
            f"one per project, {changes.SYNCS_MAX} in all, {changes.SYNCS_PER_USER_MAX} for a user "
            "who is not an admin"
        ),
        "previews": (
            f"{branches.PREVIEWS_PER_SYNC_MAX} of a sync, {branches.PREVIEWS_MAX} in all; a sync "
            f"follows {branches.BRANCHES_MAX} branches"
        ),
        "`DRAY_PREVIEW`": f"{branches.LABEL_LENGTH_MAX} characters",
        "a fetch": (
            f"{format_time(git.fetch_timeout_s)}; it needs {format_size(git.free_bytes_min)} free "
            "on the leader"
        ),
        "a commit": (
            f"{tree._ENTRIES_MAX:,} files, {format_size(git.pack_bytes_max)} compressed, "
            f"{release._SERVICES_MAX:,} services"
        ),
        "the contexts of a commit's builds": (
            f"{format_size(git.context_bytes_max)} after `.dockerignore`; no submodules or Git LFS"
        ),
        "a build's log": (
            f"the last {build_log._CHARACTERS_MAX:,} characters of the latest build; after its "
            f"end, as many as compress to {build_log._STORED_BYTES_MAX // 1024} KiB"
        ),
        "files that Compose uses": (
            f"{format_size(tree._FILE_BYTES_MAX)} each, {format_size(tree._TOTAL_BYTES_MAX)} in "
            "all; no symbolic links, submodules or Git LFS"
        ),
    }
    return table(("what", "maximum"), rows.items())


def render_retention() -> str:
    """Return the limits under the heading What accumulates."""
    cluster = ClusterLimits()
    rows = {
        "builds, unused images and the build cache": (
            f"[{read_default('image_cleanup_percent')} % of the "
            "disk](../guides/images.md#old-builds-and-disk-space)"
        ),
        "releases": f"{RELEASES_MAX} per project, and the one that `dray revert` returns to",
        "revisions": (
            f"{cluster.revisions_max} per service, with their configs and mounted files. If those "
            f"of a project exceed {format_size(KEPT_FILES_BYTES_MAX)}, the oldest revisions go "
            "first, but never the last two, or one that is in use or in a kept release"
        ),
        "runs": f"{RUN_HISTORY_MAX} per job",
        "events": f"{cluster.events_max:,}",
        "history of metrics": (
            f"{retention.KEPT_DAYS} days and {format_size(retention.HISTORY_BYTES_MAX)} per "
            f"manager; {recorder.ROWS_MAX // 2:,} nodes, projects, services and routes at a time"
        ),
        "archived logs": (
            f"{LOGS_MAX:,} containers and {format_size(LogRetention().bytes_max)} per node"
        ),
        "a daemon's log, without systemd": f"two files of {format_size(LOG_BYTES_MAX)}",
        "files of a local directory": (
            f"{format_time(store.CONTENT_TTL_S)} after the last revision that needs them"
        ),
        "lists of those files": (
            f"{format_time(store.MANIFEST_TTL_S)}, and {format_size(store.OLD_MANIFEST_BYTES_MAX)} "
            "per project"
        ),
        "responses to writes": f"at least {format_time(commit.RESPONSE_TTL_S)}",
        "members in gossip, including removed nodes": (
            f"{KNOWN_MEMBERS_MAX:,}; it is designed for {facts.MEMBERS_MAX:,} nodes and "
            f"{facts.ENDPOINTS_MAX:,} endpoints"
        ),
        "ids of removed nodes": f"{_REMOVED_NODE_SLOTS:,}",
        "a manager's daily backups of the state": (
            f"{inspect.signature(prune_backups).parameters['keep'].default}"
        ),
        "etcd's history": f"{format_time(HISTORY_RETENTION_S + COMPACTION_INTERVAL_S)}",
        "etcd's log on disk": "about 400 MB",
    }
    return table(("what", "kept up to"), rows.items())
