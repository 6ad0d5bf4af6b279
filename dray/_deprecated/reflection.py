"""Deprecated alias of `dray.daemon.reflection`."""

import sys

from dray.daemon import reflection

sys.modules[__name__] = reflection
