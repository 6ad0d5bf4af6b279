"""Declares the RPC and the loops of the metric history."""

from __future__ import annotations

from typing import Final

from dray.api.v1 import cluster_pb2
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.history.core.grid import choose_grid
from dray.scheduler.state.environment import HandlerResult
from dray.views import GetMetricsResponse


class HistoryHandlers(Handlers):
    """One scheduler's handler of `GetMetrics`."""

    @Rpc("GetMetrics", Right.READ, Routing.PREFER_LEADER)
    async def get_metrics(self, request: cluster_pb2.GetMetricsRequest) -> HandlerResult:
        """Return a subject's series and marks."""
        state, now_s = self._states.current(), self._environment.clock.unix_s()
        grid = choose_grid(request.since_unix_s, request.until_unix_s, request.points_max, now_s)
        response = GetMetricsResponse(
            start_unix_s=60.0 * grid.start_minute,
            step_s=60.0 * grid.step_minutes,
            point_count=grid.point_count,
        )
        return HandlerResult(response, state)


HISTORY: Final = Feature(handlers=(HistoryHandlers,))
