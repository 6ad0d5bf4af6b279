"""Adapts a packaged systemd unit to this host, and decides from its state whether it is running."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Final

STABLE_UPTIME_S: Final = 10.0  # a restarted process counts as running after this long
UNIT_STATE_PROPERTIES: Final = ("ActiveState", "NRestarts", "ActiveEnterTimestampMonotonic")
# The packaged scheduler unit explains why this line is removed.
_DYNAMIC_USER_LINE: Final = "DynamicUser=yes"
_SAFE_ARGUMENT_PATTERN: Final = re.compile(r"[\w@%+=:,./-]+")
_PYTHON_IN_UNIT: Final = re.compile(r'(?m)(?<=^ExecStart=)(?:"[^"\n]+"|/\S+)(?= -P -m dray\.cli)')
_CONDITION_IN_UNIT: Final = re.compile(r"(?m)(?<=^ConditionFileIsExecutable=).*")
_OOM_SCORE_IN_UNIT: Final = re.compile(r"(?m)^OOMScoreAdjust=.*")
# What the packaged units have gained since the first release that installed them.
_LATER_SETTINGS: Final = {"OOMPolicy": "continue", "MemoryMin": "160M"}
SLICE_DROP_IN: Final = "system.slice.d/10-dray.conf"  # below the directory of the units
VPN_DROP_IN: Final = "dray-.service.d/10-vpn.conf"  # systemd applies it to each dray-*.service
# Not dray-*: the drop-in for VPNs would order it after the network, which makes a cycle.
SEALS_UNIT: Final = "seal-dray-paths.service"
SEALS_LINK: Final = f"sysinit.target.wants/{SEALS_UNIT}"
_SEALS_UNIT_TEXT: Final = """\
# Written by dray: jobs must not take a path whose data has moved away for an empty one.
[Unit]
Description=Make paths unreadable whose data dray has moved away
DefaultDependencies=no
After=local-fs.target
# Cron and the services of timers start after basic.target.
Before=basic.target dray-node.service shutdown.target
Conflicts=shutdown.target

[Service]
Type=oneshot
RemainAfterExit=yes
# /tmp is being cleaned at this time.
Environment=TMPDIR=/run
ExecStart=
# The boot goes on without it.
TimeoutStartSec=30
TimeoutStopSec=2
"""
# The names come from `cmd/tailscaled` in tailscale/tailscale, `client/cmd/service.go` in
# netbirdio/netbird, `debian` in zerotier/ZeroTierOne, and `examples/service_scripts` in
# slackhq/nebula. Debian 12's package has only `nebula@.service`, whose instances are not covered.
VPN_UNITS: Final = "tailscaled.service netbird.service zerotier-one.service nebula.service"
_INTERFACE_IN_UNIT_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)
_PROTECTED_BYTES_MAX: Final = 3 * 160 * 2**20  # the sum of a manager's units


def render_unit_file(packaged: str, command: Sequence[str]) -> str:
    """Return a packaged unit for a cluster that `dray init` has made.

    Args:
        packaged: The text that the package brings.
        command: What the unit starts; its program with the whole path.
    """
    start = f"ExecStart={' '.join(map(_quote_systemd_argument, command))}"
    # After `apt remove` there is nothing to start, and no reason to try again every second.
    condition = f"[Unit]\nConditionFileIsExecutable={command[0].replace('%', '%%')}"
    packaged = packaged.replace("[Unit]", condition, 1)
    lines = [line for line in packaged.splitlines() if line != _DYNAMIC_USER_LINE]
    assert sum(line.startswith("ExecStart=") for line in lines) == 1, packaged
    return "\n".join(start if line.startswith("ExecStart=") else line for line in lines) + "\n"


def retarget_unit_file(installed: str, python: str) -> str:
    """Return an installed unit that starts dray with another Python; other lines are kept.

    A unit of an earlier release also gets the later settings, unless the administrator has set
    them. A unit whose command dray did not write is returned unchanged.
    """
    updated, count = _PYTHON_IN_UNIT.subn(lambda _: _quote_systemd_argument(python), installed)
    if not count:
        return installed
    missing = (f"\n{key}={value}" for key, value in _LATER_SETTINGS.items() if key not in installed)
    updated = _OOM_SCORE_IN_UNIT.sub(r"\g<0>" + "".join(missing), updated)
    return _CONDITION_IN_UNIT.sub(lambda _: python.replace("%", "%%"), updated)


def render_slice_drop_in(memory_bytes: int) -> str:
    """Return the drop-in that lets the units' `MemoryMin` count, on a host with this much memory.

    The kernel protects no more of a unit than of its slice. It never reclaims protected memory, so
    a small host protects only a quarter of what it has.
    """
    protected_mib = min(_PROTECTED_BYTES_MAX, memory_bytes // 4) // 2**20
    comment = "# Written by dray: the MemoryMin of its daemons counts only within this one."
    return f"{comment}\n[Slice]\nMemoryMin={protected_mib}M\n"


def render_vpn_drop_in(interface: str) -> str:
    """Return the drop-in that stops dray before the VPN that may carry the cluster's traffic.

    Only the cluster's own instance of `wg-quick` is named. Its start waits forever for its peer's
    name, so another instance could keep dray from starting the DNS server that it needs. See
    `src/systemd/wg-quick@.service` in WireGuard/wireguard-tools.

    Args:
        interface: The one with the node's address; empty: unknown.
    """
    units = VPN_UNITS
    if _INTERFACE_IN_UNIT_NAME.fullmatch(interface):
        units += f" wg-quick@{interface}.service"
    comment = "# Written by dray: a shutdown needs the cluster's link to hand over its data."
    return f"{comment}\n[Unit]\nAfter={units}\n"


def render_seals_unit(python: str) -> str:
    """Return the unit that restores the seals of retired paths and moved volumes at boot."""
    command = (python, "-P", "-m", "dray.node.volumes.pool.boot_seals")
    # After a rollback, the release may lack that module.
    return render_unit_file(_SEALS_UNIT_TEXT, command).replace("ExecStart=", "ExecStart=-")


def render_trial_drop_in(installed: str, python: str) -> str:
    """Return a drop-in that runs a unit's command with another Python; empty: not dray's unit."""
    if not _PYTHON_IN_UNIT.search(installed):
        return ""
    lines = retarget_unit_file(installed, python).splitlines()
    start = next(line for line in reversed(lines) if line.startswith("ExecStart="))
    return f"[Service]\nExecStart=\n{start}\n"


def _quote_systemd_argument(word: str) -> str:
    """Return a word of a command as systemd reads it."""
    word = word.replace("%", "%%")
    return word if _SAFE_ARGUMENT_PATTERN.fullmatch(word) else json.dumps(word, ensure_ascii=False)


def is_process_stable(restarts: int, up_s: float) -> bool:
    """Return whether a live process is stable rather than crash-looping.

    Args:
        restarts: Its automatic restarts since it was last started explicitly.
        up_s: The time since the last start.
    """
    return restarts == 0 or up_s >= STABLE_UPTIME_S


def is_unit_running(properties: str, now_s: float) -> bool:
    """Return whether a unit runs.

    Args:
        properties: Its `UNIT_STATE_PROPERTIES`, each with its value on a line.
        now_s: Monotonic.
    """
    values = dict(line.split("=", 1) for line in properties.splitlines() if "=" in line)
    if values.get("ActiveState") != "active":
        return False
    since_s = int(values.get("ActiveEnterTimestampMonotonic") or 0) / 1e6
    return is_process_stable(int(values.get("NRestarts") or 0), now_s - since_s)
