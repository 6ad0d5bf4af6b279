"""Converts between single published ports and ranges, which are one entry for many ports.

A service has ranges only if it has more ports than can be published one by one. Specs are stored in
this form, so another rule would replace the tasks of unchanged services.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Final

from dray.model import PublishedPort, PublishMode

INGRESS_ENTRIES_MAX: Final = 256
"""Ports and ranges of one service in ingress mode, which gossip carries."""
SINGLE_PORTS_MAX: Final = 4_096
"""Ports of a node outside long ranges; each takes a socket."""
SHORT_RANGE_PORTS_MAX: Final = 256
LONG_RANGES_MAX: Final = 64
"""Long ranges of a node; new connections pass their rules one by one."""

_RANGE_PORTS_MIN: Final = 10  # neighbours such as 5060 and 5061 stay single ports
_UNMERGED_PORTS_MAX: Final = {
    PublishMode.INGRESS: INGRESS_ENTRIES_MAX,
    PublishMode.HOST: SINGLE_PORTS_MAX,
}
_get_options: Final = attrgetter(
    "protocol", "mode", "host_ip", "name", "app_protocol", "takes_over", "published_end"
)


def normalize_ports(ports: Iterable[PublishedPort]) -> tuple[PublishedPort, ...]:
    """Return a service's ports as they are stored, in the same order."""
    merged = merge_ports(ports)
    totals: Counter[PublishMode] = Counter()
    for port in merged:
        totals[port.mode] += port.count
    result: list[PublishedPort] = []
    for port in merged:
        is_kept = totals[port.mode] > _UNMERGED_PORTS_MAX[port.mode]
        result += [port] if is_kept else expand_ports([port])
    return tuple(result)


def merge_ports(ports: Iterable[PublishedPort]) -> list[PublishedPort]:
    """Return the ports with a range for each long enough run of consecutive ones."""
    runs: list[list[PublishedPort]] = []
    for port in ports:
        if runs and _continues(runs[-1][-1], port):
            runs[-1].append(port)
        else:
            runs.append([port])
    result: list[PublishedPort] = []
    for run in runs:
        count = sum(port.count for port in run)
        if count < _RANGE_PORTS_MIN:
            result += expand_ports(run)
        else:
            result.append(replace(run[0], target_end=run[0].target + count - 1))
    return result


def _continues(before: PublishedPort, port: PublishedPort) -> bool:
    return (
        before.published > 0
        and not before.published_end
        and port.published - before.published == port.target - before.target == before.count
        and _get_options(before) == _get_options(port)
    )


def expand_ports(
    ports: Iterable[PublishedPort], only: Container[int] | None = None
) -> Iterator[PublishedPort]:
    """Yield one entry for each port.

    Args:
        ports: Single ports and ranges.
        only: The published numbers to yield of a range; None: all. First ports are enough to find
            conflicts, because one of two overlapping ranges contains the other's first port.
    """
    for port in ports:
        if not port.target_end:
            yield port
            continue
        for number in range(port.published, port.published + port.count):
            if only is None or number in only:
                target = port.target + number - port.published
                yield replace(port, target=target, published=number, target_end=0)


def is_long_range(port: PublishedPort) -> bool:
    """Return whether nodes forward a range as a whole, without reserving each of its ports."""
    is_unchanged = port.published == port.target  # a rule can keep a packet's port, not shift it
    return port.count > SHORT_RANGE_PORTS_MAX and is_unchanged and ":" not in port.host_ip


def expand_short_ranges(ports: Iterable[PublishedPort]) -> Iterator[PublishedPort]:
    """Yield what a node publishes: long ranges, and single ports."""
    for port in ports:
        yield from [port] if is_long_range(port) else expand_ports([port])
