"""Defines the resource use that an engine reports for a container."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ContainerUsage:
    """Resource use of one container; counters start at 0 with it.

    `memory_bytes` is the working set, without inactive file pages.
    """

    container_id: str
    cpu_total_ns: int
    memory_bytes: int
    pids: int
    network_rx_bytes: int
    network_tx_bytes: int
    block_read_bytes: int
    block_write_bytes: int
