"""Validates and drafts a change of the entry nodes' settings."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.entry import WEB_PORTS
from dray.cluster.ports import DAEMON_PORTS, NODE_METRICS_PORT, SCHEDULER_METRICS_PORT
from dray.errors import AlreadyExists, InvalidRequest
from dray.model import StoreRevision
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.ingress.entry.core.floating import update_addresses
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import ENTRY_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import EntrySettings, FloatingAddress, UpdateEntryResponse

_PORT_MAX: Final = 65_535


@dataclass(frozen=True, slots=True)
class EntryChange:
    """The fields of an update request; a port of None stays."""

    health_port: int | None = None
    added_addresses: tuple[FloatingAddress, ...] = ()
    removed_addresses: tuple[str, ...] = ()


def update_settings(snapshot: Snapshot, change: EntryChange, call: WriteContext) -> Draft:
    """Apply a change, or raise the DrayError that refuses it."""
    revision = snapshot.mod_revisions.get(ENTRY_KEY, StoreRevision(0))
    check_revision("the entry settings", call.if_revision, revision)
    addresses = update_addresses(snapshot, change.added_addresses, change.removed_addresses)
    settings = replace(snapshot.entry or EntrySettings(), floating_addresses=addresses)
    if change.health_port is not None:
        if change.health_port:
            _check_health_port(snapshot, change.health_port)
        settings = replace(settings, health_port=change.health_port)
    return Draft(
        (Compare(ENTRY_KEY, CompareField.MOD_REVISION, revision),),
        (Put(ENTRY_KEY, encode(settings)),),
        replace(snapshot, entry=settings),
        UpdateEntryResponse(settings=settings),
    )


def _check_health_port(snapshot: Snapshot, number: int) -> None:
    if not 1 <= number <= _PORT_MAX:
        raise InvalidRequest(f"a port must be between 1 and {_PORT_MAX}")
    hint = "choose a free port, such as 8404"
    if number in (*WEB_PORTS, *DAEMON_PORTS, NODE_METRICS_PORT, SCHEDULER_METRICS_PORT):
        raise InvalidRequest(f"port {number} is reserved for dray and the proxies", hint=hint)
    for key, record in snapshot.services.items():
        if any(port.published <= number <= port.last_published for port in record.spec.ports):
            raise AlreadyExists(f"{key.project}/{key.service} publishes port {number}", hint=hint)
