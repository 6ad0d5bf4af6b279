"""Deprecated alias of `dray.utils.sharded_map`."""

import sys

from dray.utils import sharded_map

sys.modules[__name__] = sharded_map
