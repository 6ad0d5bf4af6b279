"""Detects host settings that would stop containers at the next Docker restart or reboot."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

SYSCTL_DIRECTORIES: Final = (
    "/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d",
)  # fmt: skip
_IP_FORWARD_PATTERN: Final = re.compile(
    r"^\s*-?net[./]ipv4[./]ip_forward\s*=\s*1\s*$", re.MULTILINE
)
_DAEMON_JSON_PATH: Final = Path("/etc/docker/daemon.json")
_LIVE_RESTORE_JSON: Final = '{"live-restore": true}'
_PERSIST_FORWARDING_COMMAND: Final = "echo net.ipv4.ip_forward=1 >/etc/sysctl.d/90-dray.conf"


def is_damaged_by_reload(engine_version: str) -> bool:
    """Return whether SIGHUP makes an engine forget addresses until it restarts.

    From 28.0 to 29.2 it loses that of `host-gateway`, also for plain containers (moby#52060).
    """
    version = re.match(r"(\d+)\.(\d+)", engine_version)
    return version is not None and (28, 0) <= (int(version[1]), int(version[2])) < (29, 3)


def describe_applying_settings(engine_version: str) -> str:
    """Return how to make an engine apply a changed `live-restore`."""
    if is_damaged_by_reload(engine_version):
        # With live-restore on, the restart keeps the containers, and repairs what the reload broke.
        return "systemctl reload docker && sleep 5 && systemctl restart docker"
    return "systemctl reload docker"


def find_engine_pid(root: Path = Path("/")) -> int | None:
    """Return the process id of the running engine; None: its pid file is missing or stale."""
    try:
        pid = int((root / "run/docker.pid").read_text())
        return pid if Path(f"/proc/{pid}/comm").read_text().strip() == "dockerd" else None
    except OSError, ValueError:  # no pid file, or the engine has exited
        return None


def read_engine_flags(root: Path = Path("/")) -> dict[str, list[str]]:
    """Return the values of the running engine's long options, by name without the dashes."""
    pid = find_engine_pid(root)
    words = _read_text_or_empty(Path(f"/proc/{pid}/cmdline")).split("\0") if pid else []
    flags: dict[str, list[str]] = {}
    for word, following in itertools.pairwise([*words, ""]):
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            flags.setdefault(name, []).append(value if equals else following)
    return flags


def read_engine_settings(flags: Mapping[str, list[str]], root: Path = Path("/")) -> dict[str, Any]:
    """Return the daemon.json of an engine with these flags; empty if it has no valid one."""
    file = root / flags.get("config-file", [str(_DAEMON_JSON_PATH)])[-1].lstrip("/")
    try:
        settings = json.loads(file.read_text(encoding="utf-8-sig"))
    except OSError, ValueError:  # the engine would not have started with a file like that
        return {}
    return settings if isinstance(settings, dict) else {}


def find_restart_risks(
    info: Mapping[str, object], *, keeps_forwarding: bool, has_settings: bool = True
) -> Iterator[tuple[str, str]]:
    """Yield each problem with the command that fixes it.

    Args:
        info: The output of `docker info`.
        keeps_forwarding: Whether the host will forward packets after its next boot.
        has_settings: Whether daemon.json exists.
    """
    if info.get("LiveRestoreEnabled") is False:
        swarm = info.get("Swarm")
        is_swarm = isinstance(swarm, dict) and swarm.get("LocalNodeState") == "active"
        apply = describe_applying_settings(str(info.get("ServerVersion")))
        fix = (
            f'add "live-restore": true to {_DAEMON_JSON_PATH}, then: {apply}'
            if has_settings
            else f"echo '{_LIVE_RESTORE_JSON}' >{_DAEMON_JSON_PATH} && {apply}"
        )
        yield (
            "containers stop whenever the Docker Engine restarts (live-restore is "
            f"off{', as Swarm mode excludes it' if is_swarm else ''})",
            f"docker swarm leave; {fix}" if is_swarm else fix,
        )
    firewall = info.get("FirewallBackend")
    driver = str(firewall.get("Driver", "")) if isinstance(firewall, dict) else ""
    if driver.startswith("nftables") and not keeps_forwarding:
        yield (
            "the Docker Engine will not start after the next boot: its nftables backend "
            "needs IP forwarding to be enabled before",
            _PERSIST_FORWARDING_COMMAND,
        )


def has_daemon_json() -> bool:
    """Return whether Docker's daemon.json exists."""
    return _DAEMON_JSON_PATH.exists()


def is_ip_forwarding_persistent(
    folders: Iterable[str] = SYSCTL_DIRECTORIES, file: Path = Path("/etc/sysctl.conf")
) -> bool:
    """Return whether a sysctl file enables IP forwarding at boot."""
    files = [file]
    for directory in folders:
        files += Path(directory).glob("*.conf")
    return any(_IP_FORWARD_PATTERN.search(_read_text_or_empty(file)) for file in files)


def _read_text_or_empty(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:  # the file is optional
        return ""
