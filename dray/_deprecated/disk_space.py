"""Deprecated alias of `dray.machine.disk_space`."""

import sys

from dray.machine import disk_space

sys.modules[__name__] = disk_space
