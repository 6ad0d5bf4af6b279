"""Deprecated alias of `dray.daemon.metrics_server`."""

import sys

from dray.daemon import metrics_server

sys.modules[__name__] = metrics_server
