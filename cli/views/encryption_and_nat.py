"""Formats the state of the network's encryption, and the paths of nodes behind NAT."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption, NodePaths

_PROGRESS_BY_PHASE: Final = {
    EncryptionPhase.STABLE: "none",
    EncryptionPhase.TESTING: "testing {} between all nodes",
    EncryptionPhase.SWITCHING: "switching to {}",
    EncryptionPhase.CLOSING: "closing the old tunnel",
}


def describe_paths(paths: NodePaths | None) -> str:
    """Return whether a node's paths are direct or relayed, with the longest round trip."""
    if paths is None:
        return ""
    if not paths.direct + paths.relayed:
        return "none"
    kind = f"{paths.relayed} relayed, {paths.direct} direct" if paths.relayed else "direct"
    return f"{kind}, {paths.round_trip_ms} ms"


def paths_to_json(paths: NodePaths | None) -> object:
    """Return an object, or None for a node with a fixed address."""
    if paths is None:
        return None
    return {"direct": paths.direct, "relayed": paths.relayed, "round_trip_ms": paths.round_trip_ms}


def describe_progress(state: NetworkEncryption) -> str:
    """Return what a change does now, and what it waits for."""
    target = "plain text" if state.next_key_number == NO_KEY else f"key {state.next_key_number}"
    waiting = f"; waiting for {state.waiting}" if state.waiting else ""
    return _PROGRESS_BY_PHASE[state.phase].format(target) + waiting


@dataclass(frozen=True, slots=True)
class EncryptionView:
    """The state of the encryption; `now_s` is the wall clock."""

    state: NetworkEncryption
    now_s: float

    @property
    def _is_encrypted(self) -> bool:
        return NO_KEY not in (self.state.key_number, self.state.sending_key_number)

    def describe_traffic(self) -> str:
        """Return whether traffic is encrypted, as a sentence."""
        if not self._is_encrypted:
            return "traffic between nodes is not encrypted"
        zones = ", ".join(self.state.accepted_plain_zones)
        exceptions = f", except inside {zones}" if zones else ""
        return f"traffic between nodes is encrypted with key {self.state.key_number}{exceptions}"

    def table(self) -> Table:
        """Return one row per fact."""
        state = self.state
        rows = [("encryption", "on" if self._is_encrypted else "off")]
        if self._is_encrypted:
            age = format_age(state.key_unix_s, self.now_s)
            rows.append(("key", f"{state.key_number}, created {age} ago"))
            if state.accepted_plain_zones:
                rows.append(("not encrypted inside", ", ".join(state.accepted_plain_zones)))
        rows.append(("change in progress", describe_progress(state)))
        if state.failure:
            first, *others = state.failure.split("; ")
            rows += [("last change", first), *(("", other) for other in others)]
        return Table(("ITEM", "STATUS"), tuple(rows))

    def to_json(self) -> object:
        """Return an object; its keys are stable across versions."""
        state = self.state
        return {
            "encrypted": self._is_encrypted,
            "key": state.key_number if self._is_encrypted else None,
            "created": format_timestamp(state.key_unix_s) if self._is_encrypted else None,
            "phase": state.phase.name.lower(),
            "waiting": state.waiting,
            "failure": state.failure,
            "plain_zones": list(state.accepted_plain_zones),
        }
