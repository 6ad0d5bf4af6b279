"""Deprecated alias of `dray.cluster.ingress`."""

import sys

from dray.cluster import ingress

sys.modules[__name__] = ingress
