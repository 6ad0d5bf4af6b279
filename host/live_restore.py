"""Turns Docker's `live-restore` on, so that containers survive an engine restart, and off again."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from dray.errors import DrayError
from dray.host.core.engine_settings import (
    explain_live_restore_conflict,
    has_only_live_restore_edit,
    with_live_restore,
)
from dray.host.layout import HostLayout
from dray.node.runtime.docker.client import select_api_version

ENGINE_PROCESS_NAME: Final = "dockerd"
RESPONSE_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.1
RELOAD_POLLS_MAX: Final = 100  # until the engine reports the new setting


async def enable_live_restore(
    layout: HostLayout, docker_host: str = "unix:///run/docker.sock"
) -> str:
    """Enable `live-restore`, unless the engine's settings disable it explicitly.

    Args:
        layout: The host's paths; the previous daemon.json is saved in its data directory.

    Returns:
        Why it could not be enabled, as a sentence; empty on success.

    Raises:
        DrayError: The engine does not respond.
    """
    info = await fetch_docker_info(docker_host)
    if info.get("LiveRestoreEnabled"):
        return ""
    if _swarm_state(info) != "inactive":
        return "an engine in Swarm mode cannot have live-restore: `docker swarm leave`"
    file = await asyncio.to_thread(_daemon_json_path, layout)
    before = await asyncio.to_thread(_read_text_or_none, file)
    if reason := explain_live_restore_conflict(before or ""):
        return f"{file} {reason}"
    wanted = with_live_restore(before or "")
    if wanted != before:
        await asyncio.to_thread(_back_up_daemon_json, layout, before)
        await asyncio.to_thread(_replace_file, file, wanted)
    if await asyncio.to_thread(
        _reload_docker_daemon, layout
    ) and await _wait_for_live_restore_state(docker_host, True):
        return ""
    await undo_live_restore(layout, docker_host)  # the engine might refuse to start with it
    return f"the Docker Engine has not applied live-restore from {file}"


async def undo_live_restore(
    layout: HostLayout, docker_host: str = "unix:///run/docker.sock"
) -> str:
    """Put the engine's settings back as they were before `enable_live_restore`.

    Returns:
        Why they stay as they are, as a sentence; empty: they are as they were.
    """
    file = await asyncio.to_thread(_daemon_json_path, layout)
    backup = await asyncio.to_thread(_read_text_or_none, _daemon_json_backup_path(layout))
    if backup is None:
        return ""
    before: str | None = json.loads(backup)
    current = await asyncio.to_thread(_read_text_or_none, file)
    is_ours = has_only_live_restore_edit(before or "", current or "")
    if is_ours:
        # Removing the key has no effect on a running engine, so set it to false first. Otherwise
        # the engine would refuse to join a swarm until its next start.
        await asyncio.to_thread(_replace_file, file, with_live_restore(before or "", is_on=False))
        with contextlib.suppress(DrayError):  # a stopped engine reads the file at startup
            if await asyncio.to_thread(_reload_docker_daemon, layout):
                await _wait_for_live_restore_state(docker_host, False)
        await asyncio.to_thread(_replace_file, file, before)
    await asyncio.to_thread(_daemon_json_backup_path(layout).unlink)
    return "" if is_ours else f"{file} has changed since, and is left as it is"


async def fetch_docker_info(
    docker_host: str, answer_timeout_s: float = RESPONSE_TIMEOUT_S
) -> Mapping[str, Any]:
    """Return the engine's `/info`.

    Raises:
        DrayError: It does not respond, refuses, or has no API version that the node supports.
        LookupError, TypeError, ValueError: The server is not a Docker Engine.
    """
    from dray.machine.engine_client import EngineClient, dial_unix_socket

    path = docker_host.removeprefix("unix://")
    engine = EngineClient(lambda: dial_unix_socket(path), answer_timeout_s)
    select_api_version(await engine.call(lambda api: api.version(api_version=False)))
    return dict(await engine.call(lambda api: api.info()))


def _swarm_state(info: Mapping[str, Any]) -> str:
    swarm = info.get("Swarm")
    return str(swarm.get("LocalNodeState", "")) if isinstance(swarm, dict) else "inactive"


async def _wait_for_live_restore_state(docker_host: str, is_on: bool) -> bool:
    for _ in range(RELOAD_POLLS_MAX):
        if (await fetch_docker_info(docker_host)).get("LiveRestoreEnabled") is is_on:
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return False


def _reload_docker_daemon(layout: HostLayout) -> bool:
    """Send SIGHUP to the engine to reload its settings; return whether it was found."""
    try:
        process_id = int((layout.root / "run/docker.pid").read_text())
        if Path(f"/proc/{process_id}/comm").read_text().strip() != ENGINE_PROCESS_NAME:
            return False  # a stale pid file
        os.kill(process_id, signal.SIGHUP)
    except (OSError, ValueError):  # no pid file, or the engine has exited
        return False
    return True


def _daemon_json_path(layout: HostLayout) -> Path:
    return (layout.root / "etc/docker/daemon.json").resolve()


def _daemon_json_backup_path(layout: HostLayout) -> Path:
    """Return where the engine's earlier settings are kept: a JSON text, or null for no file."""
    return layout.data_directory / "daemon.json.before"


def _back_up_daemon_json(layout: HostLayout, before: str | None) -> None:
    record = _daemon_json_backup_path(layout)
    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_text(json.dumps(before), "utf-8")


def _read_text_or_none(file: Path) -> str | None:
    """Return a file's content to the byte; None: there is none."""
    try:
        return file.read_bytes().decode(errors="surrogateescape")
    except FileNotFoundError:
        return None


def _replace_file(file: Path, text: str | None) -> None:
    """Replace a file atomically, keeping its permissions; None removes it."""
    if text is None:
        file.unlink()
        return
    file.parent.mkdir(parents=True, exist_ok=True)
    new = file.with_suffix(".json.new")
    new.write_bytes(text.encode(errors="surrogateescape"))
    if file.exists():
        shutil.copymode(file, new)
    new.replace(file)
