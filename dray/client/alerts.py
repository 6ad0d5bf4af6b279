"""Implements the client's calls for problems, risks and alerts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto

_APPRISE_LOAD_S: Final = 40.0  # extra timeout of the calls for which the scheduler loads Apprise
_REPORT_S: Final = 10.0
_DAEMON_LOGS_S: Final = 50.0
_PREDICTION_S: Final = 60.0
_DRAIN_CHECK_S: Final = 10.0


class AlertCalls(UnaryCalls):
    """The problem and alert calls of a client."""

    async def list_problems(
        self, project: str = "", *, with_ended: bool = False, with_diagnosis: bool = False
    ) -> views.ListProblemsResponse:
        """Return the bad states that last, newest first; with `with_ended`, also past ones.

        `with_diagnosis` adds the verdict of this moment, with causes and next commands.
        """
        request = cluster_pb2.ListProblemsRequest(
            project=project, with_ended=with_ended, with_diagnosis=with_diagnosis
        )
        return await self._call(request, views.ListProblemsResponse)

    async def get_support_report(self) -> views.GetSupportReportResponse:
        """Return the cluster's state for a bug report, without secrets."""
        request = cluster_pb2.GetSupportReportRequest()
        return await self._call(request, views.GetSupportReportResponse, extra_s=_REPORT_S)

    async def get_daemon_logs(self, node: str, bytes_max: int = 0) -> views.GetDaemonLogsResponse:
        """Return the end of the logs of a node's daemons, without secrets."""
        request = cluster_pb2.GetDaemonLogsRequest(node=node, bytes_max=bytes_max)
        return await self._call(request, views.GetDaemonLogsResponse, extra_s=_DAEMON_LOGS_S)

    async def list_risks(
        self, project: str = "", *, is_quick: bool = False
    ) -> views.ListRisksResponse:
        """Return what the loss of each node and each zone would take down, worst first."""
        request = cluster_pb2.ListRisksRequest(project=project, is_quick=is_quick)
        return await self._call(request, views.ListRisksResponse, extra_s=_PREDICTION_S)

    async def check_drain(
        self, nodes: Sequence[str], *, is_quick: bool = False
    ) -> views.CheckDrainResponse:
        """Return whether drained nodes may be switched off together, or what to wait for."""
        request = cluster_pb2.CheckDrainRequest(nodes=nodes, is_quick=is_quick)
        return await self._call(request, views.CheckDrainResponse, extra_s=_DRAIN_CHECK_S)

    async def set_alert_target(
        self,
        url: str,
        target: views.AlertTarget | None = None,
        write: Write = DEFAULT_WRITE,
        *,
        replace: bool = False,
    ) -> views.SetAlertTargetResponse:
        """Add a URL that is notified of problems; `target` has its name and options."""
        request = cluster_pb2.SetAlertTargetRequest(
            target=to_proto(target or views.AlertTarget(), cluster_pb2.AlertTarget),
            url=url,
            replace=replace,
        )
        return await self._call_write(
            request, write, views.SetAlertTargetResponse, extra_s=_APPRISE_LOAD_S
        )

    async def list_alert_targets(self) -> views.ListAlertTargetsResponse:
        """Return the alert targets, without their URLs, and the silences."""
        request = cluster_pb2.ListAlertTargetsRequest()
        return await self._call(request, views.ListAlertTargetsResponse)

    async def remove_alert_target(
        self, name: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveAlertTargetResponse:
        """Remove an alert target."""
        request = cluster_pb2.RemoveAlertTargetRequest(name=name)
        return await self._call_write(request, write, views.RemoveAlertTargetResponse)

    async def test_alert_target(self, name: str) -> views.TestAlertTargetResponse:
        """Have the leader send a test message; raises unless the target accepts it."""
        request = cluster_pb2.TestAlertTargetRequest(name=name)
        return await self._call(request, views.TestAlertTargetResponse, extra_s=_APPRISE_LOAD_S)

    async def set_silence(
        self,
        duration_s: float,
        write: Write = DEFAULT_WRITE,
        *,
        project: str = "",
        service: str = "",
        node: str = "",
    ) -> views.SetSilenceResponse:
        """Keep the problems of a project, service or node, or all, out of alerts; 0 ends that."""
        request = cluster_pb2.SetSilenceRequest(
            project=project, service=service, node=node, duration_s=duration_s
        )
        return await self._call_write(request, write, views.SetSilenceResponse)
