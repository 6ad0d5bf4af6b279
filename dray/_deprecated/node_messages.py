"""Deprecated alias of `dray.cluster.node_messages`."""

import sys

from dray.cluster import node_messages

sys.modules[__name__] = node_messages
