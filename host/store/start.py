"""Renews etcd's certificate if due and corrects its member list, then execs etcd.

Managers hold the CA's key, so one that was off for years recovers by itself.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Final

from dray.access.ca_rotation import EtcdStartRecord
from dray.clock import SystemClock
from dray.errors import DrayError
from dray.host.layout import HostLayout
from dray.host.store.certificate import renew_etcd_certificate_if_due
from dray.host.store.database import repair_member_list
from dray.host.store.settings import build_etcd_command, read_member_name_and_address
from dray.machine.local_addresses import is_local_address
from dray.machine.superseded import read_stale_etcd_marker
from dray.utils.priority import raise_daemon_priority

POLL_INTERVAL_S: Final = 2.0


def main(settings: Path) -> None:
    """Prepare etcd's certificate and data, and replace this process with etcd."""
    layout = HostLayout(settings.parents[2])
    assert layout.etcd_settings_file == settings, settings
    _wait_while_data_is_stale(layout)
    if (address := read_member_name_and_address(layout)[1]) and not is_local_address(address):
        # With `ip_nonlocal_bind`, a copy of the disk would take the original's place among peers.
        sys.exit(f"dray: this host does not have etcd's address {address}: run `dray readdress`")
    try:
        renew_etcd_certificate_if_due(layout, SystemClock().unix_s())
    except DrayError as error:  # the present one may do for now
        print(f"dray: {error}", file=sys.stderr, flush=True)
    try:
        EtcdStartRecord.write_for_this_process(layout.etcd_tls_files.ca)
    except (DrayError, OSError) as error:  # etcd itself says what it cannot read
        print(f"dray: {error}", file=sys.stderr, flush=True)
    try:
        command = build_etcd_command(layout, settings)
    except DrayError as error:
        sys.exit(f"dray: {error}")
    _repair_member_list(layout)
    raise_daemon_priority()
    os.execvp(command[0], command)  # noqa: S606  (a list of words, no shell)


def _repair_member_list(layout: HostLayout) -> None:
    try:
        corrected = repair_member_list(layout.etcd_data_directory)
    except (DrayError, OSError) as error:  # etcd may not need it, or reports the damage itself
        print(f"dray: cannot check etcd's member list: {error}", file=sys.stderr, flush=True)
        return
    if corrected:
        names = ", ".join(corrected)
        print(f"dray: corrected members in etcd's database: {names}", file=sys.stderr, flush=True)


def _wait_while_data_is_stale(layout: HostLayout) -> None:
    if marker := read_stale_etcd_marker(layout.etcd_data_directory):
        print(f"dray: {marker.error_message}; {marker.hint}", file=sys.stderr, flush=True)
    while read_stale_etcd_marker(layout.etcd_data_directory):
        time.sleep(POLL_INTERVAL_S)
