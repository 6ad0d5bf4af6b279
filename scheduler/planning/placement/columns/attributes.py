"""Encodes node attributes (names, labels, taints, platforms, prices) as cached numpy columns."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import islice
from typing import Any, Final

from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.constraints.eligibility import attribute_reader
from dray.scheduler.planning.placement.node import PlacementNode

__all__ = ["NodeAttributes"]

CACHED_MASKS_MAX: Final = 256
"""The maximum number of cached condition masks."""


class NodeAttributes:
    """Attributes of the nodes as columns, computed on first use.

    Attributes:
        nodes: The nodes, row by row.
        cached_values: Computed conditions on these attributes by key, at most `CACHED_MASKS_MAX`.
    """

    def __init__(self, nodes: Sequence[PlacementNode]) -> None:
        """Keep the nodes."""
        self.nodes = nodes
        self.cached_values: dict[Hashable, Any] = {}
        self._encoded_by_attribute: dict[str, tuple[NDArray[np.intp], dict[str | None, int]]] = {}
        self._prices_by_label: dict[str, NDArray[np.float64]] = {}

    def encode_attribute(self, key: str) -> tuple[NDArray[np.intp], dict[str | None, int]] | None:
        """Return a code for the value of each node, intp[n_nodes], and the code of each value.

        None if there is no such attribute. A node without the label has the value None.
        """
        column = self._encoded_by_attribute.get(key)
        if column is not None:
            return column
        read = attribute_reader(key)
        if read is None:
            return None
        numbers: dict[str | None, int] = {}
        codes = [numbers.setdefault(read(node), len(numbers)) for node in self.nodes]
        column = (np.array(codes, dtype=np.intp), numbers)
        self._encoded_by_attribute[key] = column
        return column

    def cached_node_mask(
        self, key: Hashable, test: Callable[[PlacementNode], bool]
    ) -> NDArray[np.bool_]:
        """Return the result of a test for each node, bool[n_nodes], computed once for each key."""
        mask: NDArray[np.bool_] | None = self.cached_values.get(key)
        if mask is None:
            mask = np.array([test(node) for node in self.nodes], dtype=np.bool_)
            self.cache_value(key, mask)
        return mask

    def cache_value(self, key: Hashable, value: object) -> None:
        """Cache a value that depends only on the attributes, evicting the oldest entries."""
        self.cached_values = _trim_to_newest_entries(
            {**self.cached_values, key: value}, CACHED_MASKS_MAX
        )

    def prices(self, label: str) -> NDArray[np.float64]:
        """Return each node's price: float64[n_nodes].

        A node without a valid price counts as the most expensive one; without any, all cost 1.
        """
        prices = self._prices_by_label.get(label)
        if prices is None:
            parsed = [_parse_price(node, label) for node in self.nodes]
            price_max = max((price for price in parsed if price is not None), default=1.0)
            prices = np.array(
                [price_max if price is None else price for price in parsed], dtype=np.float64
            )
            self._prices_by_label[label] = prices
        return prices

    def price_ranks(self, label: str) -> NDArray[np.int64]:
        """Return the rank of each node's price, from 0 for the cheapest: int64[n_nodes]."""
        ranks = np.unique(self.prices(label), return_inverse=True)[1]
        return np.asarray(ranks, dtype=np.int64)


def _parse_price(node: PlacementNode, label: str) -> float | None:
    text = next((value for name, value in node.labels if name == label), "")
    try:
        price = float(text)
    except ValueError:
        return None
    return price if 0 <= price < float("inf") else None


def _trim_to_newest_entries(values: dict[Hashable, Any], most: int) -> dict[Hashable, Any]:
    """Return the newest entries. Mappings are replaced, never mutated: other threads read them."""
    excess = len(values) - most
    return dict(islice(values.items(), excess, None)) if excess > 0 else values
