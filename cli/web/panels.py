"""Loads the values of the dashboard's panels, with the same columns and texts as the TUI."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from dray.cli.core.storage_pruning import NodeVolume, group_images_by_tag, list_node_volumes
from dray.cli.dashboard.core.details import describe_node
from dray.cli.dashboard.core.list_pages import (
    COLUMNS_BY_PAGE,
    image_entries,
    page_entries,
    summarize_service_state,
)
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.dashboard.core.usage import current_usage, node_key, service_key
from dray.cli.dashboard.page_loaders import PageDataSources, load_table
from dray.cli.views.backups import list_protection_warnings
from dray.cli.views.ingress import IngressView
from dray.cli.views.jobs import JobsView
from dray.cli.views.lists import EventsView
from dray.cli.views.problems import describe_failures, format_scope
from dray.cli.views.risks import RisksView
from dray.cli.views.storage import VolumesView
from dray.cli.views.volume_replicas import UNKNOWN_AGES_WARNING
from dray.cli.web import backup_panels, diagnosis_panels, log_panels, overview, sync_panels
from dray.cli.web.graph_panel import load_graphs
from dray.cli.web.panel_values import ACTION_PROJECTS, Loader, Values, get_objects
from dray.cli.web.parameters import Selection
from dray.cli.web.service_urls import list_addresses
from dray.cli.web.subject_panel import load_subject
from dray.cli.web.table_rows import ROWS_MAX, list_objects, list_table
from dray.cli.workflows.compose.deployed_spec import fetch_deployed_spec
from dray.cli.workflows.storage.inventory import (
    fetch_inventory,
    fetch_protected_volumes,
    fetch_replicated_volumes,
)
from dray.cluster.route_states import RouteState
from dray.compose.canonical.yaml_output import dump_config_yaml, escape_dollars
from dray.compose.export import export_project, mark_hidden_values
from dray.errors import NotFound
from dray.model import JOB_KINDS, EventKind, EventLevel, ProjectSpec
from dray.views import Node, Service, StoredVolume

REPLICAS_MAX: Final = 50  # a service's graphs and revisions are below them
SPEC_LINE_LENGTH_MAX: Final = 4_000  # characters
NOTICES_MAX: Final = 10
SPEC_LINES_MAX: Final = 5_000
_TONE_BY_EVENT_LEVEL: Final = {EventLevel.WARNING: Tone.WARNING, EventLevel.ERROR: Tone.BAD}
_TONE_BY_SEVERITY: Final = {"outage": Tone.BAD, "data-loss": Tone.BAD, "interruption": Tone.DIM}


def _get_service(sources: PageDataSources, selection: Selection) -> Service:
    key = service_key(selection.project, selection.service)
    if (service := get_objects(sources).services.get(key)) is None:
        raise NotFound(f"there is no service {key}")
    return service


def _get_node(sources: PageDataSources, selection: Selection) -> Node:
    if (node := get_objects(sources).nodes.get(node_key(selection.node))) is None:
        raise NotFound(f"there is no node {selection.node}")
    return node


def _make_list_loader(kind: PageKind, rows_max: int = ROWS_MAX) -> Loader:
    async def load(sources: PageDataSources, selection: Selection) -> Values:
        objects, now_s = get_objects(sources), sources.clock.unix_s()
        usage = current_usage(objects.tasks.values(), objects.nodes.values())
        has_states = kind in (PageKind.PROJECTS, PageKind.SERVICES)
        problems = await diagnosis_panels.fetch_current_problems(sources) if has_states else ()
        rows = page_entries(selection.locate(kind), objects, usage, problems)
        columns = COLUMNS_BY_PAGE[kind]
        return {"listing": list_objects(columns, rows, selection.search, now_s, rows_max)}

    return load


def _with_addresses(load_list: Loader) -> Loader:
    async def load(sources: PageDataSources, selection: Selection) -> Values:
        objects = get_objects(sources)
        projects = (selection.project,) if selection.project else objects.projects
        addresses = list_addresses(objects, projects)
        return {**await load_list(sources, selection), "addresses": addresses}

    return load


async def _load_summary(sources: PageDataSources, selection: Selection) -> Values:
    service = _get_service(sources, selection)
    key = service_key(selection.project, selection.service)
    problems = await diagnosis_panels.fetch_current_problems(sources, selection.project)
    state, tone = summarize_service_state(service, describe_failures(problems).get(key, ""))
    is_job = service.record.spec.mode.kind in JOB_KINDS
    addresses = list_addresses(get_objects(sources), (selection.project,))
    return {
        "service": service,
        "state": state,
        "tone": tone,
        "is_job": is_job,
        "addresses": addresses.get(key, ()),
    }


async def _load_history(sources: PageDataSources, selection: Selection) -> Values:
    history = await load_table(selection.locate(PageKind.HISTORY), sources)
    assert history is not None
    return {"listing": list_table(history, history.rows)}


async def _load_diff(sources: PageDataSources, selection: Selection) -> Values:
    return {"diff": await load_table(selection.locate(PageKind.DIFF), sources)}


def _truncate(text: str) -> str:
    return text if len(text) <= SPEC_LINE_LENGTH_MAX else f"{text[:SPEC_LINE_LENGTH_MAX]}…"


async def _load_silences(sources: PageDataSources, _: Selection) -> Values:
    silences = (await sources.client.list_alert_targets()).silences
    return {
        "silences": [(format_scope(silence), silence) for silence in silences[:ROWS_MAX]],
        ACTION_PROJECTS: [silence.project for silence in silences[:ROWS_MAX]],
    }


async def _load_node(sources: PageDataSources, selection: Selection) -> Values:
    node = _get_node(sources, selection)
    return {"node": node, "lines": describe_node(node, sources.clock.unix_s())}


async def _load_images(sources: PageDataSources, selection: Selection) -> Values:
    inventory = await fetch_inventory(sources.client, [_get_node(sources, selection).record.name])
    services = get_objects(sources).services.items()
    wanted = {key: service.record.local_image_names for key, service in services}
    rows = image_entries(group_images_by_tag(inventory.storage_by_node, wanted))
    columns, now_s = COLUMNS_BY_PAGE[PageKind.IMAGES], sources.clock.unix_s()
    return {
        "listing": list_objects(columns, rows, selection.search, now_s),
        "notices": inventory.skipped_node_messages,
    }


async def _load_hosts(sources: PageDataSources, selection: Selection) -> Values:
    reply = await sources.client.get_ingress()
    routes = [route for route in reply.routes if selection.project in ("", route.service.project)]
    routes = [status for status in routes if selection.route in ("", status.route.url)]
    view = IngressView(replace(reply, routes=tuple(routes)), sources.clock.unix_s())
    names = view.list_names()
    tones = [Tone.GOOD if status.state == RouteState.UP else Tone.WARNING for status, _ in names]
    listing = list_table(view.table(), names, selection.search, ("STATE", tones))
    return {"listing": listing, "is_enabled": reply.is_enabled}


async def _load_events(sources: PageDataSources, selection: Selection) -> Values:
    now_s = sources.clock.unix_s()
    since_s, until_s = (
        selection.get_range(now_s).resolve(now_s) if selection.range_query else (None, None)
    )
    reply = await sources.client.list_events(
        project=selection.project,
        service=selection.service,
        node=selection.node,
        kinds=[EventKind.VOLUME] if selection.volume else [],
        since_unix_s=since_s,
        until_unix_s=until_s,
    )
    volume = f"{selection.project}/{selection.volume}"
    events = [event for event in reply.events if not selection.volume or event.subject == volume]
    table = EventsView(events, now_s, shows_times=True).table()
    tones = [_TONE_BY_EVENT_LEVEL.get(event.level, Tone.DIM) for event in events]
    return {"listing": list_table(table, events, selection.search, ("LEVEL", tones))}


async def _load_jobs(sources: PageDataSources, selection: Selection) -> Values:
    """List jobs with their last run, or one job with all its runs."""
    services, is_one = get_objects(sources).services, bool(selection.service)
    jobs = (await sources.client.list_jobs(selection.project, [selection.service] * is_one)).jobs
    table = JobsView(jobs, sources.clock.unix_s(), shows_all_runs=is_one).table()
    runs = [(job, run) for job in jobs for run in (job.runs if is_one else job.runs[:1]) or [None]]
    listing = list_table(table, runs, selection.search, ("EXIT", [Tone.GOOD] * len(runs)))
    return {
        "listing": listing,
        ACTION_PROJECTS: [row.value[0].project for row in listing.rows],
        # The list also has services with one-off runs, which need a command.
        "runnable": {k for k, s in services.items() if s.record.spec.mode.kind in JOB_KINDS},
    }


async def _load_risks(sources: PageDataSources, selection: Selection) -> Values:
    reply = await sources.client.list_risks(selection.project)
    view = RisksView(reply, with_interruptions=True)
    risks = view.list_shown()
    tones = [_TONE_BY_SEVERITY.get(risk.severity, Tone.WARNING) for risk in risks]
    listing = list_table(view.table(), risks, selection.search, ("IF LOST", tones))
    tone_by_severity = {risk.severity: tone for risk, tone in zip(risks, tones, strict=True)}
    return {"listing": listing, "tones": tone_by_severity, "notes": list(view.list_notes())}


async def _load_spec(sources: PageDataSources, selection: Selection) -> Values:
    spec, notes = await fetch_deployed_spec(sources.client, selection.project)
    if selection.service:
        chosen = tuple(service for service in spec.services if service.name == selection.service)
        if not chosen:
            raise NotFound(f"there is no service {selection.project}/{selection.service}")
        spec = replace(spec, services=chosen)
    lines = await asyncio.to_thread(_format_spec, spec)  # a large one takes seconds
    shown = [_truncate(line) for line in lines[:SPEC_LINES_MAX]]
    return {"lines": shown, "total": len(lines), "notices": notes}


def _format_spec(spec: ProjectSpec) -> list[str]:
    config = escape_dollars(export_project(spec))
    mark_hidden_values(config)
    return dump_config_yaml(config, escape=False).splitlines()


async def _fetch_volumes(
    sources: PageDataSources, selection: Selection
) -> tuple[list[NodeVolume], list[str]]:
    """Return the selected volumes, and what is wrong or unknown about them.

    Sizes are not fetched: engines would read all files for them.
    """
    client, project = sources.client, selection.project
    protected = await fetch_protected_volumes(client, project)
    replicated, is_observed = await fetch_replicated_volumes(client, project)
    nodes = [_get_node(sources, selection).record.name] if selection.node else []
    inventory = await fetch_inventory(client, nodes)
    known = list_node_volumes(
        inventory.storage_by_node,
        project,
        protected=protected,
        replicated=replicated,
        is_observed=is_observed,
    )
    if inventory.skipped_node_messages:  # their data must not seem to be gone
        listed = {(placed.node, placed.volume.name) for placed in known}
        known += (
            NodeVolume(item.node, StoredVolume(item.name, "", item.project, item.volume))
            for item in (await client.list_protected_volumes(with_unprotected=True)).unprotected
            if item.node and item.node not in inventory.storage_by_node
            if project in ("", item.project) and (item.node, item.name) not in listed
        )
    volumes = [
        placed
        for placed in known
        if selection.node in ("", placed.node)
        if selection.volume in ("", _label_volume(placed))
    ]
    notices = [*list_protection_warnings([v.protection for v in volumes if v.protection])]
    notices += (
        f"{item.project}/{item.volume}: {item.problem}"
        for placed in volumes
        if (item := placed.replication) and item.problem
    )
    if not is_observed and any(placed.replication for placed in volumes):
        notices.insert(0, UNKNOWN_AGES_WARNING)
    return volumes, [*notices, *inventory.skipped_node_messages][:NOTICES_MAX]


def _label_volume(placed: NodeVolume) -> str:
    """Return the name of a volume in its project, as backups and restores take it."""
    return placed.protection.volume if placed.protection else placed.volume.key


async def _load_volumes(sources: PageDataSources, selection: Selection) -> Values:
    volumes, notices = await _fetch_volumes(sources, selection)
    table = VolumesView(volumes, sources.clock.unix_s()).table()
    labelled = [(placed, _label_volume(placed)) for placed in volumes]
    return {"listing": list_table(table, labelled, selection.search), "notices": notices}


async def _load_volume(sources: PageDataSources, selection: Selection) -> Values:
    volumes, notices = await _fetch_volumes(sources, selection)
    services = get_objects(sources).services
    users = {name.partition(" ")[0] for placed in volumes for name in placed.volume.mounted_by}
    users |= {slot.rpartition(".")[0] for placed in volumes for slot in placed.volume.users}
    failures = describe_failures(await diagnosis_panels.fetch_current_problems(sources))
    return {
        "listing": list_table(VolumesView(volumes, sources.clock.unix_s()).table(), volumes),
        "notices": notices,
        ACTION_PROJECTS: [user.partition("/")[0] for user in users],
        "users": [
            (services[key].record, *summarize_service_state(services[key], failures.get(key, "")))
            for key in sorted(users & services.keys())
        ],
    }


LOADER_BY_PANEL: Final[Mapping[str, Loader]] = {
    "status": diagnosis_panels.load_status,
    "subject": load_subject,
    "verdict": diagnosis_panels.load_verdict,
    "overview-nodes": overview.load_nodes,
    "overview-projects": overview.load_projects,
    "overview-data": overview.load_data,
    "overview-deployments": overview.load_deployments,
    "problems": diagnosis_panels.load_problems,
    "own-problems": diagnosis_panels.load_own_problems,
    "projects": _with_addresses(_make_list_loader(PageKind.PROJECTS)),
    "services": _with_addresses(_make_list_loader(PageKind.SERVICES)),
    "sync": sync_panels.load_sync,
    "build-log": sync_panels.load_build_log,
    "summary": _load_summary,
    "diagnosis": diagnosis_panels.load_service_diagnosis,
    "explain": diagnosis_panels.load_explanation,
    "replicas": _make_list_loader(PageKind.TASKS, REPLICAS_MAX),
    "graphs": load_graphs,
    "history": _load_history,
    "diff": _load_diff,
    "log-filter": log_panels.load_filter,
    "logs": log_panels.load_lines,
    "nodes": _make_list_loader(PageKind.NODES),
    "node": _load_node,
    "tasks": _make_list_loader(PageKind.TASKS),
    "images": _load_images,
    "volumes": _load_volumes,
    "volume": _load_volume,
    "backup-now": backup_panels.load_backup_button,
    "backups": backup_panels.load_backups,
    "silences": _load_silences,
    "hosts": _load_hosts,
    "events": _load_events,
    "jobs": _load_jobs,
    "risks": _load_risks,
    "spec": _load_spec,
}
"""Each panel's loader; the template of the same name in `templates/panels` shows its values."""
