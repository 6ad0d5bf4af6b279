"""The RPCs that the scheduler's features declare."""

from __future__ import annotations

from dray.scheduler.application.rpc import list_rpcs
from dray.scheduler.server import FEATURES

RPC_BY_NAME = {
    rpc.method: rpc
    for feature in FEATURES
    for handlers in feature.handlers
    for rpc, _ in list_rpcs(handlers)
}
RIGHT_BY_RPC = {name: rpc.right for name, rpc in RPC_BY_NAME.items()}
