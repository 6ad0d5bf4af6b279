"""Fences replicated volumes: stops their writers when the write lease expires."""

from dray.node.fence.fence import Fence, stop_fence

__all__ = ["Fence", "stop_fence"]
