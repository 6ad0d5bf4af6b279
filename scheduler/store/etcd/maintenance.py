"""Frees the space of an etcd that has reached its quota: compacts, defragments and disarms."""

from __future__ import annotations

import contextlib
from typing import Final

from dray.errors import Unavailable
from dray.scheduler.store.etcd.calls import (
    CallEffect,
    EtcdEndpoint,
    EtcdEndpointPool,
    EtcdMethod,
    NotApplied,
    OutcomeUnknown,
)
from dray.scheduler.store.etcdpb import etcd_pb2 as pb
from dray.scheduler.store.interface import Compacted

COMPACT_METHOD: Final[EtcdMethod[pb.CompactionRequest, pb.CompactionResponse]] = EtcdMethod(
    "/etcdserverpb.KV/Compact", pb.CompactionResponse
)
STATUS_METHOD: Final[EtcdMethod[pb.StatusRequest, pb.StatusResponse]] = EtcdMethod(
    "/etcdserverpb.Maintenance/Status", pb.StatusResponse
)
_DEFRAGMENT_METHOD: Final[EtcdMethod[pb.DefragmentRequest, pb.DefragmentResponse]] = EtcdMethod(
    "/etcdserverpb.Maintenance/Defragment", pb.DefragmentResponse
)
_ALARM_METHOD: Final[EtcdMethod[pb.AlarmRequest, pb.AlarmResponse]] = EtcdMethod(
    "/etcdserverpb.Maintenance/Alarm", pb.AlarmResponse
)

STEP_TIMEOUT_S: Final = 600.0  # per server; 8 GiB on a slow disk


async def is_out_of_space(endpoints: EtcdEndpointPool) -> bool:
    """Return whether any member has raised NOSPACE, which stops the writes of all."""
    status = await endpoints.call_unary(STATUS_METHOD, pb.StatusRequest(), CallEffect.READ_ONLY)
    return any("alarm:NOSPACE" in error for error in status.errors)


async def reclaim_space(endpoints: EtcdEndpointPool) -> None:
    """Discard all history, shrink each reachable server's database in turn, and disarm NOSPACE.

    Disarming is safe without knowing the quota, which servers before 3.6 do not report: etcd raises
    the alarm again at the first write that does not fit.

    Raises:
        PermissionDenied: etcd has users, and this one lacks the role root.
        DrayError: A server failed; the call can be retried.
    """
    status = await endpoints.call_unary(STATUS_METHOD, pb.StatusRequest(), CallEffect.READ_ONLY)
    for endpoint in endpoints.endpoints:
        try:
            await _shrink_database(endpoints, endpoint, status.header.revision)
        except NotApplied as error:
            endpoints.log.warning(
                "etcd server not defragmented", peer=str(endpoint.address), error=str(error)
            )
        except OutcomeUnknown as error:  # it may still be busy, and two at once would cost quorum
            raise Unavailable(f"a defragmentation did not finish: {error}") from error
    listed = await endpoints.call_unary(_ALARM_METHOD, pb.AlarmRequest(), CallEffect.READ_ONLY)
    for alarm in listed.alarms:
        if alarm.alarm == pb.ALARM_KIND_NO_SPACE:
            request = pb.AlarmRequest(
                action=pb.AlarmRequest.ACTION_DEACTIVATE,
                member_id=alarm.member_id,
                alarm=alarm.alarm,
            )
            await endpoints.call_unary(_ALARM_METHOD, request, CallEffect.IDEMPOTENT_WRITE)


async def _shrink_database(
    endpoints: EtcdEndpointPool, endpoint: EtcdEndpoint, revision: int
) -> None:
    # A physical compaction waits for the server that it is sent to, even if it is a repeated one.
    compaction = pb.CompactionRequest(revision=revision, physical=True)
    with contextlib.suppress(Compacted):  # already compacted that far
        await endpoints.call_one_server(endpoint, COMPACT_METHOD, compaction, STEP_TIMEOUT_S)
    await endpoints.call_one_server(
        endpoint, _DEFRAGMENT_METHOD, pb.DefragmentRequest(), STEP_TIMEOUT_S
    )
