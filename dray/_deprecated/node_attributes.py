"""Deprecated alias of `dray.cluster.node_attributes`."""

import sys

from dray.cluster import node_attributes

sys.modules[__name__] = node_attributes
