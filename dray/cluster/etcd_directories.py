"""Defines the default etcd data directories, in a module that pure code may import."""

from __future__ import annotations

from typing import Final

ETCD_FOLDER: Final = "/var/lib/etcd"  # of Debian's package, and of most guides
OWN_FOLDER: Final = "/var/lib/dray/manager/etcd"  # managed etcd
