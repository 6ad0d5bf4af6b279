"""Loads the panels that list a volume's backups and offer a new one."""

from __future__ import annotations

from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.views.backups import BackupsView, describe_policies
from dray.cli.web.panel_values import Values
from dray.cli.web.parameters import Selection
from dray.cli.web.permissions import is_denied
from dray.cli.web.table_rows import list_table


async def _has_target(sources: PageDataSources) -> bool:
    return bool((await sources.client.list_backup_targets()).targets)


async def load_backup_button(sources: PageDataSources, _: Selection) -> Values:
    """Return whether there is a place to which a backup could go."""
    return {"has_target": await _has_target(sources)}


async def load_backups(sources: PageDataSources, selection: Selection) -> Values:
    """List a volume's backups, newest first; without a target or the right, there is no list."""
    has_target = await _has_target(sources)
    if not has_target or await is_denied(sources, "ListBackups", selection.project):
        return {"has_target": has_target, "listing": None}
    reply = await sources.client.list_backups(selection.project, selection.volume)
    backups = reply.backups[::-1]
    table = BackupsView(selection.project, backups, sources.clock.unix_s()).table()
    protected = (await sources.client.list_protected_volumes(selection.project)).volumes
    return {
        "has_target": True,
        "listing": list_table(table, backups, selection.search),
        "kept": " ".join(describe_policies(protected, selection.volume)),
    }
