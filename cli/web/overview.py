"""Loads the overview's panels of nodes, projects, data and deployments. Each has a few rows."""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from dray.cli.dashboard.core.list_pages import (
    COLUMNS_BY_PAGE,
    ListRow,
    natural_sort_key,
    node_tone,
    page_entries,
    summarize_service_state,
)
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.dashboard.core.usage import service_key
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.views.backups import format_protection
from dray.cli.views.problems import describe_failures
from dray.cli.views.text import format_age, format_cpu_millis, get_current_usage
from dray.cli.views.volume_replicas import format_replication
from dray.cli.web.diagnosis_panels import fetch_current_problems
from dray.cli.web.panel_values import Values, get_objects
from dray.cli.web.parameters import Selection
from dray.cli.web.service_urls import list_addresses
from dray.cli.web.table_rows import list_objects, rank_tone
from dray.cli.workflows.storage.inventory import fetch_replicated_volumes
from dray.model import ServiceRecord
from dray.units import format_size
from dray.views import Node, ProtectedVolume, ReplicatedVolume, Service

OVERVIEW_ROWS_MAX: Final = 6  # of each panel; its heading links to the whole list


class Meter(NamedTuple):
    """How much of a resource is used, and the amounts in words."""

    percent: int
    text: str


class Data(NamedTuple):
    """A volume or host directory, and what protects it; an empty text means nothing does."""

    project: str
    name: str
    backup: str
    backup_tone: Tone
    replicas: str
    replicas_tone: Tone

    @property
    def tone(self) -> Tone:
        """BAD if a protection fails, and WARNING if none works yet."""
        tones = (self.backup_tone, self.replicas_tone)
        return Tone.BAD if Tone.BAD in tones else Tone.GOOD if Tone.GOOD in tones else Tone.WARNING


class Deployment(NamedTuple):
    """The services that one request has changed, and the state of the worst of them."""

    record: ServiceRecord
    services: Sequence[str]
    state: str
    tone: Tone


async def load_nodes(sources: PageDataSources, _: Selection) -> Values:
    """List the nodes that are unwell or fullest; those of a small cluster by name."""
    entries = page_entries(PageLocation(PageKind.NODES), get_objects(sources), {})
    meters = {entry.name: _measure_node(entry.value) for entry in entries}

    def rank(entry: ListRow) -> tuple[object, ...]:
        percent = max((meter.percent for meter in meters[entry.name] if meter), default=0)
        return rank_tone(node_tone(entry.value)), -percent, natural_sort_key(entry.name)

    shown = sorted(entries, key=rank)[:OVERVIEW_ROWS_MAX]
    listing = list_objects(COLUMNS_BY_PAGE[PageKind.NODES][:2], shown, "", sources.clock.unix_s())
    return {"rows": listing.rows, "meters": meters, "total": len(entries)}


def _measure_node(node: Node) -> tuple[Meter | None, ...]:
    """Return the meters of CPU, memory and disk; the last report of a lost node is not shown."""
    usage, info = get_current_usage(node), node.info
    if usage is None or info is None:
        return None, None, None
    capacity = info.capacity
    return tuple(
        Meter(min(100, round(100 * used / total)), f"{text(used)} of {text(total)}")
        if total
        else None
        for used, total, text in (
            (usage.cpu_millis, capacity.cpu_millis, format_cpu_millis),
            (usage.memory_bytes, usage.memory_total_bytes or capacity.memory_bytes, format_size),
            (usage.disk_bytes, capacity.disk_bytes, format_size),
        )
    )


async def load_projects(sources: PageDataSources, _: Selection) -> Values:
    """List projects with their addresses, unhealthy ones first."""
    objects, columns = get_objects(sources), COLUMNS_BY_PAGE[PageKind.PROJECTS][:2]
    problems = await fetch_current_problems(sources)
    entries = page_entries(PageLocation(PageKind.PROJECTS), objects, {}, problems)
    listing = list_objects(columns, entries, "", sources.clock.unix_s(), OVERVIEW_ROWS_MAX)
    addresses = list_addresses(objects, {row.cells[0].text for row in listing.rows})
    return {"rows": listing.rows, "addresses": addresses, "total": listing.total}


async def load_data(sources: PageDataSources, _: Selection) -> Values:
    """List the services' data, the least protected first. No node is asked."""
    reply, (replicated, is_observed) = await asyncio.gather(
        sources.client.list_protected_volumes(with_unprotected=True),
        fetch_replicated_volumes(sources.client, ""),
    )
    listed = (*reply.unprotected, *reply.unscheduled, *reply.volumes)
    backups = {(item.project, item.volume): item for item in listed}
    replicas = {(item.project, item.volume): item for item in replicated}
    now_s = sources.clock.unix_s()
    data = [
        Data(
            *key,
            *_describe_backup(backups.get(key), now_s),
            *_describe_replicas(replicas.get(key), now_s, is_observed=is_observed),
        )
        for key in sorted(backups.keys() | replicas.keys())
    ]
    return {
        "rows": sorted(data, key=lambda item: rank_tone(item.tone))[:OVERVIEW_ROWS_MAX],
        "total": len(data),
        "unprotected": sum(not (item.backup or item.replicas) for item in data),
    }


def _describe_backup(volume: ProtectedVolume | None, now_s: float) -> tuple[str, Tone]:
    if volume is None or not volume.target:
        return "", Tone.DIM
    if volume.backups.problem or volume.verifications.problem or volume.is_suspect:
        return format_protection(volume, now_s), Tone.BAD
    if not volume.backups.succeeded_unix_s:
        return f"none yet, to {volume.target}", Tone.WARNING
    text = f"{format_age(volume.backups.succeeded_unix_s, now_s)} ago, to {volume.target}"
    warning = "; ".join(filter(None, ("" if volume.schedule else "no schedule", volume.warning)))
    return (f"{text}; {warning}", Tone.WARNING) if warning else (text, Tone.GOOD)


def _describe_replicas(
    volume: ReplicatedVolume | None, now_s: float, *, is_observed: bool
) -> tuple[str, Tone]:
    if volume is None:
        return "", Tone.DIM
    has_copy = any(replica.age_s is not None for replica in volume.replicas)
    tone = Tone.BAD if volume.problem else Tone.GOOD if has_copy else Tone.WARNING
    return format_replication(volume, now_s, is_observed=is_observed), tone


async def load_deployments(sources: PageDataSources, _: Selection) -> Values:
    """List the latest requests that have changed services, newest first."""
    by_request = defaultdict[tuple[object, ...], list[Service]](list)
    for service in get_objects(sources).services.values():
        record = service.record
        if not record.spec.dray.run:  # each run of a job is a service
            by_request[record.project, record.request_id, record.reverted_from > 0].append(service)
    newest = heapq.nlargest(
        OVERVIEW_ROWS_MAX, by_request.values(), key=lambda group: group[0].record.created_unix_s
    )
    failures = describe_failures(await fetch_current_problems(sources))
    return {"deployments": [_describe_deployment(services, failures) for services in newest]}


def _describe_deployment(services: Sequence[Service], failures: Mapping[str, str]) -> Deployment:
    by_key = {service_key(item.record.project, item.record.spec.name): item for item in services}
    states = (summarize_service_state(item, failures.get(key, "")) for key, item in by_key.items())
    state, tone = min(states, key=lambda item: rank_tone(item[1]))
    names = sorted(service.record.spec.name for service in services)
    return Deployment(services[0].record, names, state, tone)
