"""Turns Docker's `live-restore` on, so that containers survive an engine restart, and off again.

The engine reloads its settings, unless that would damage it (`is_damaged_by_reload`). Then it
is restarted, but only if it has no containers: a restart also starts stopped ones, and stops the
systemd units that require Docker.
"""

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
from dray.machine.restart_settings import (
    describe_applying_settings,
    find_engine_pid,
    is_damaged_by_reload,
    read_engine_flags,
)
from dray.node.runtime.docker.client import select_api_version
from dray.utils.programs import run_program

RESTART_TIMEOUT_S: Final = 120.0
RESPONSE_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.1
RELOAD_POLLS_MAX: Final = 100  # until the engine reports the new setting
_DAEMON_JSON: Final = "/etc/docker/daemon.json"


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
    version = str(info.get("ServerVersion"))
    if is_damaged_by_reload(version) and not await asyncio.to_thread(_can_take_setting, layout):
        return f"the Docker Engine would not take live-restore from {file}"
    wanted = with_live_restore(before or "")
    if wanted != before:
        await asyncio.to_thread(_back_up_daemon_json, layout, before)
        await asyncio.to_thread(_replace_file, file, wanted)
    if not is_damaged_by_reload(version):
        is_applied = await asyncio.to_thread(_reload_docker_daemon, layout)
    elif info.get("Containers") == 0 and await asyncio.to_thread(_is_run_by_systemd, layout):
        is_applied = await asyncio.to_thread(_restart_docker_daemon)
    else:
        return (
            f"live-restore is set in {file}, but applies only after the next restart, because a "
            f"reload breaks host-gateway in Docker {version}; to apply it now and keep the "
            f"containers, run `{describe_applying_settings(version)}`"
        )
    if is_applied and await _wait_for_live_restore_state(docker_host, True):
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
    reason = "" if is_ours else f"{file} has changed since, and is left as it is"
    if is_ours:
        with contextlib.suppress(DrayError):  # a stopped engine reads the file at startup
            reason = await _switch_off(layout, docker_host, file, before or "")
        await asyncio.to_thread(_replace_file, file, before)
    await asyncio.to_thread(_daemon_json_backup_path(layout).unlink)
    return reason


async def _switch_off(layout: HostLayout, docker_host: str, file: Path, before: str) -> str:
    """Switch it off in the running engine, which would refuse to join a swarm; or say why not."""
    info = await fetch_docker_info(docker_host)
    if is_damaged_by_reload(str(info.get("ServerVersion"))):
        is_on = info.get("LiveRestoreEnabled")
        return "live-restore stays on until the Docker Engine restarts" if is_on else ""
    # Removing the key has no effect on a running engine.
    await asyncio.to_thread(_replace_file, file, with_live_restore(before, is_on=False))
    if await asyncio.to_thread(_reload_docker_daemon, layout):
        await _wait_for_live_restore_state(docker_host, False)
    return ""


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
    if (pid := find_engine_pid(layout.root)) is None:
        return False
    try:
        os.kill(pid, signal.SIGHUP)
    except OSError:  # it has exited
        return False
    return True


def _can_take_setting(layout: HostLayout) -> bool:
    """Return whether the engine reads daemon.json, and no flag would then keep it from starting."""
    flags = read_engine_flags(layout.root)
    is_default_file = flags.get("config-file", [_DAEMON_JSON]) == [_DAEMON_JSON]
    return bool(find_engine_pid(layout.root)) and is_default_file and "live-restore" not in flags


def _is_run_by_systemd(layout: HostLayout) -> bool:
    command = ("systemctl", "show", "--property=MainPID", "--value", "docker.service")
    try:
        main_pid = run_program(command, timeout_s=RESPONSE_TIMEOUT_S).text.strip()
    except OSError:  # the host has no systemd
        return False
    return main_pid == str(find_engine_pid(layout.root))


def _restart_docker_daemon() -> bool:
    command = ("systemctl", "restart", "docker.service")
    try:
        return not run_program(command, timeout_s=RESTART_TIMEOUT_S).status
    except OSError:  # it timed out, which the caller reports
        return False


def _daemon_json_path(layout: HostLayout) -> Path:
    return (layout.root / _DAEMON_JSON.lstrip("/")).resolve()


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
