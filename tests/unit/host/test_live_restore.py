"""Docker's live-restore is enabled, and its settings can be restored exactly."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from dray.host import live_restore as module
from dray.host.layout import HostLayout
from dray.host.live_restore import enable_live_restore, undo_live_restore


class Engine:
    """An engine that reads its settings as Docker's does: what is missing stays as it was."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.file = root / "etc/docker/daemon.json"
        self.is_on = False
        self.swarm = "inactive"
        self.takes_over = True
        self.facts = {"ServerVersion": "26.1.5", "Containers": 1}
        self.actions: list[str] = []
        self.flags: dict[str, list[str]] = {}
        monkeypatch.setattr(module, "find_engine_pid", lambda _: 7)
        monkeypatch.setattr(module, "read_engine_flags", lambda _: self.flags)
        monkeypatch.setattr(module, "_is_run_by_systemd", lambda _: True)
        monkeypatch.setattr(module, "_restart_docker_daemon", lambda: self.reload(None, "restart"))
        monkeypatch.setattr(module, "fetch_docker_info", self.info)
        monkeypatch.setattr(module, "_reload_docker_daemon", self.reload)
        monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.0)

    async def info(self, _docker_host: str) -> Mapping[str, Any]:
        """Say how the engine is."""
        return {
            "LiveRestoreEnabled": self.is_on,
            "Swarm": {"LocalNodeState": self.swarm},
            **self.facts,
        }

    def reload(self, _layout: HostLayout | None, action: str = "reload") -> bool:
        """Read the settings again."""
        self.actions.append(action)
        if self.takes_over:
            self.is_on = json.loads(self.file.read_text()).get("live-restore", self.is_on)
        return True

    def text(self) -> str | None:
        """Return the engine's settings."""
        return self.file.read_text() if self.file.exists() else None


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Return an engine without settings."""
    return Engine(tmp_path, monkeypatch)


def write(engine: Engine, text: str | None) -> None:
    """Give the engine settings."""
    if text is not None:
        engine.file.parent.mkdir(parents=True, exist_ok=True)
        engine.file.write_text(text)


@pytest.mark.parametrize("before", [None, "", '{"debug":   false}'])
async def test_undoing_live_restore_restores_the_original_daemon_json(
    engine: Engine, tmp_path: Path, before: str | None
) -> None:
    """Afterwards nothing shows that it ever was: neither the file nor the engine."""
    await asyncio.to_thread(write, engine, before)
    assert await enable_live_restore(HostLayout(tmp_path)) == ""
    states = [engine.is_on]
    assert await undo_live_restore(HostLayout(tmp_path)) == ""
    assert [*states, engine.is_on] == [True, False]
    assert await asyncio.to_thread(engine.text) == before


async def test_settings_are_restored_if_the_engine_does_not_apply_them(
    engine: Engine, tmp_path: Path
) -> None:
    """It may have been started with a flag that contradicts them, and would not start again."""
    engine.takes_over = False
    assert "has not applied live-restore" in await enable_live_restore(HostLayout(tmp_path))
    assert await asyncio.to_thread(engine.text) is None


@pytest.mark.parametrize(
    ("version", "containers", "actions"),
    [
        ("27.5.1", 1, ["reload", "reload"]),
        ("28.0.0", 1, []),
        ("29.2.1-0ubuntu1", 1, []),
        ("28.5.2+dfsg1", 0, ["restart"]),
        ("29.3.0", 1, ["reload", "reload"]),
    ],
)
async def test_docker_28_to_29_2_is_never_reloaded_and_restarted_only_if_empty(
    engine: Engine, tmp_path: Path, version: str, containers: int, actions: list[str]
) -> None:
    """Nor is it restarted while it has containers; the setting then waits in the file."""
    engine.facts = {"ServerVersion": version, "Containers": containers}
    reason = await enable_live_restore(HostLayout(tmp_path))
    assert (engine.is_on, "after the next restart" in reason) == (bool(actions), not actions)
    assert json.loads(await asyncio.to_thread(engine.text)) == {"live-restore": True}
    assert bool(await undo_live_restore(HostLayout(tmp_path))) == engine.is_on
    assert (engine.actions, await asyncio.to_thread(engine.text)) == (actions, None)


async def test_live_restore_is_not_written_if_a_dockerd_flag_disables_it(
    engine: Engine, tmp_path: Path
) -> None:
    """The engine would not start after the next boot."""
    engine.facts, engine.flags = {"ServerVersion": "28.5.2"}, {"live-restore": ["false"]}
    assert "would not take" in await enable_live_restore(HostLayout(tmp_path))
    assert await asyncio.to_thread(engine.text) is None


async def test_live_restore_is_not_enabled_in_swarm_mode(engine: Engine, tmp_path: Path) -> None:
    """Such an engine would not start with it."""
    engine.swarm = "active"
    assert "docker swarm leave" in await enable_live_restore(HostLayout(tmp_path))
    assert await asyncio.to_thread(engine.text) is None


async def test_undo_leaves_daemon_json_alone_if_the_user_edited_it_since(
    engine: Engine, tmp_path: Path
) -> None:
    """Their change is worth more than the old state; a second try has nothing to do."""
    assert await enable_live_restore(HostLayout(tmp_path)) == ""
    changed = '{"live-restore": true, "debug": true}'
    await asyncio.to_thread(write, engine, changed)
    assert "has changed since" in await undo_live_restore(HostLayout(tmp_path))
    assert await asyncio.to_thread(engine.text) == changed
    assert await undo_live_restore(HostLayout(tmp_path)) == ""
