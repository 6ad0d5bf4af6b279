"""Decides when an attached `dray up` aborts, and its exit code."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from dray.cluster.exits import STOPPED_EXIT_CODE, ContainerExit


@dataclass(frozen=True, slots=True)
class AbortPolicy:
    """What the exits of containers mean.

    Attributes:
        monitored: The services whose exits count.
        prerequisites: Jobs that other services wait for; their success is no reason to abort.
        required: Those of them whose failure always aborts, although the cluster retries them.
        code_from: The service whose exit code is returned; empty: the first one that aborts.
    """

    monitored: frozenset[str]
    prerequisites: frozenset[str] = frozenset()
    required: frozenset[str] = frozenset()
    code_from: str = ""
    on_exit: bool = False
    on_failure: bool = False

    def find_cause(self, exits: Sequence[ContainerExit]) -> ContainerExit | None:
        """Return the first exit that stops the services."""
        expected = self.prerequisites - {self.code_from}
        for ended in exits:
            if ended.status and ended.slot.service in self.required:
                return ended
            if ended.status:
                aborts = self.on_exit or self.on_failure
            else:
                aborts = self.on_exit and ended.slot.service not in expected
            if aborts and ended.slot.service in self.monitored:
                return ended
        return None

    def choose_exit_code(
        self, exits: Sequence[ContainerExit], awaited: Collection[str] = ()
    ) -> int:
        """Return the command's exit code after these exits.

        Args:
            awaited: The services that others still need to become healthy.
        """
        cause = self.find_cause(exits)
        if cause is not None and cause.slot.service in {*self.required, *awaited} - {
            self.code_from
        }:
            return 1
        if self.code_from:
            codes = [ended.status for ended in exits if ended.slot.service == self.code_from]
            if not codes:
                return STOPPED_EXIT_CODE
            if any(codes) or self.on_exit:
                return next(filter(None, codes), 0)
        if cause is not None:
            return cause.status
        last = {ended.slot: ended.status for ended in exits if ended.slot.service in self.monitored}
        never_ran = self.monitored - {slot.service for slot in last}
        return int(any(last.values()) or bool(never_ran))
