"""Deprecated alias of `dray.cluster.etcd_directories`."""

import sys

from dray.cluster import etcd_directories

sys.modules[__name__] = etcd_directories
