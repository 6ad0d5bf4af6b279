"""Deprecated alias of `dray.cluster.ports`."""

import sys

from dray.cluster import ports

sys.modules[__name__] = ports
