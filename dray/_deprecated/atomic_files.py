"""Deprecated alias of `dray.utils.atomic_files`."""

import sys

from dray.utils import atomic_files

sys.modules[__name__] = atomic_files
