"""Deprecated alias of `dray.machine.etcd_disk`."""

import sys

from dray.machine import etcd_disk

sys.modules[__name__] = etcd_disk
