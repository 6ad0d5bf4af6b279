"""Deprecated alias of `dray.daemon.heaps`."""

import sys

from dray.daemon import heaps

sys.modules[__name__] = heaps
