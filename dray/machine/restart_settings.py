"""Detects host settings that would stop containers at the next Docker restart or reboot."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

SYSCTL_DIRECTORIES: Final = (
    "/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d",
)  # fmt: skip
_IP_FORWARD_PATTERN: Final = re.compile(
    r"^\s*-?net[./]ipv4[./]ip_forward\s*=\s*1\s*$", re.MULTILINE
)
_DAEMON_JSON_PATH: Final = Path("/etc/docker/daemon.json")
_LIVE_RESTORE_JSON: Final = '{"live-restore": true}'
_PERSIST_FORWARDING_COMMAND: Final = "echo net.ipv4.ip_forward=1 >/etc/sysctl.d/90-dray.conf"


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
        fix = (
            f'add "live-restore": true to {_DAEMON_JSON_PATH}, then: systemctl reload docker'
            if has_settings
            else f"echo '{_LIVE_RESTORE_JSON}' >{_DAEMON_JSON_PATH} && systemctl reload docker"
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
