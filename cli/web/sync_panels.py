"""Loads the panels that show a project's sync with its previews, and the log of its build."""

from __future__ import annotations

from typing import Final

from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.views.git_syncs import format_state
from dray.cli.web.panel_values import Values, get_objects
from dray.cli.web.parameters import Selection
from dray.views import BuildState, Sync, SyncState

LOG_LINES_MAX: Final = 2_000
_TONE_BY_STATE: Final = {
    SyncState.SYNCED: Tone.GOOD,
    SyncState.PAUSED: Tone.DIM,
    SyncState.ROLLED_BACK: Tone.BAD,
    SyncState.FAILED: Tone.BAD,
    SyncState.ERROR: Tone.BAD,
    BuildState.SUCCEEDED: Tone.GOOD,
    BuildState.CANCELLED: Tone.DIM,
    BuildState.FAILED: Tone.BAD,
}


def _get_tone(state: SyncState | BuildState) -> str:
    return _TONE_BY_STATE.get(state, Tone.WARNING).name.lower()


async def load_sync(sources: PageDataSources, selection: Selection) -> Values:
    """Return a project's sync and its previews; without a project, the syncs that lack theirs."""
    project, syncs = selection.project, (await sources.client.list_syncs(selection.project)).syncs
    deployed = get_objects(sources).projects

    def is_listed(sync: Sync) -> bool:
        return sync.preview_of == project if project else sync.project not in deployed

    return {
        "sync": next((sync for sync in syncs if sync.project == project), None),
        "others": list(filter(is_listed, syncs)),
        "format_state": format_state,
        "tone": _get_tone,
    }


async def load_build_log(sources: PageDataSources, selection: Selection) -> Values:
    """Return the end of the log of a sync's latest build."""
    reply = await sources.client.get_build_log(selection.project)
    lines = reply.text.splitlines()
    return {
        "build": reply.build,
        "lines": lines[-LOG_LINES_MAX:],
        "total": len(lines),
        "tone": _get_tone,
    }
