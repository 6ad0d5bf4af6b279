"""Stores extended write leases so that a leader of an earlier release cannot end one too early.

Such a leader would ignore the extension, and promote a replica while the old node still writes. So
the stored list begins with a lease without witnesses, with which no leader fails over. That leader
drops the marker once the node has confirmed its leases, which it has sent without an extension.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.cluster.replication import WriteLease
from dray.scheduler.store.core.records import VolumePin

_MARKER: Final = WriteLease(bytes(32))


def add_marker(pin: VolumePin) -> VolumePin:
    """Return a pin as it is stored."""
    state = pin.replication
    if state is None or not any(lease.extension_s for lease in state.leases):
        return pin
    return replace(pin, replication=replace(state, leases=(_MARKER, *state.leases)))


def remove_marker(pin: VolumePin) -> VolumePin:
    """Return a stored pin for use. The marker stays if an earlier release dropped the extension."""
    state = pin.replication
    if state is None or state.leases[:1] != (_MARKER,):
        return pin
    if not any(lease.extension_s for lease in state.leases):
        return pin
    return replace(pin, replication=replace(state, leases=state.leases[1:]))
