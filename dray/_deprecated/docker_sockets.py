"""Deprecated alias of `dray.cluster.docker_sockets`."""

import sys

from dray.cluster import docker_sockets

sys.modules[__name__] = docker_sockets
