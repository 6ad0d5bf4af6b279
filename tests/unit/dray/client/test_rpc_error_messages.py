"""Every way in which a call can fail becomes an error that says what to do."""

from __future__ import annotations

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from dray.addresses import HostPort
from dray.client.channels import ClientLimits, to_dray_error
from dray.convert import ERROR_DETAIL_KEY, error_to_proto
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    InternalError,
    RevisionConflict,
    Unavailable,
    Unimplemented,
)

HOST = HostPort("10.0.0.1", 7400)


def failure(code: grpc.StatusCode, text: str, detail: bytes | None = None) -> AioRpcError:
    """Return how gRPC tells of a failed call."""
    pairs = () if detail is None else ((ERROR_DETAIL_KEY, detail),)
    return AioRpcError(code, Metadata(), Metadata(*pairs), text)


@pytest.mark.parametrize(
    ("code", "kind", "retryable"),
    [
        (grpc.StatusCode.UNAVAILABLE, Unavailable, True),
        (grpc.StatusCode.CANCELLED, Unavailable, True),
        (grpc.StatusCode.DEADLINE_EXCEEDED, DeadlineExceeded, True),
        (grpc.StatusCode.UNKNOWN, InternalError, False),
        (grpc.StatusCode.UNIMPLEMENTED, Unimplemented, False),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, DrayError, False),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_grpc_status_codes_map_to_dray_errors_that_name_the_scheduler(
    code: grpc.StatusCode, kind: type[DrayError], retryable: bool
) -> None:
    """Failures without a detail are of the right kind; those of one scheduler name it."""
    error = to_dray_error(failure(code, "went wrong"), HOST)
    assert isinstance(error, kind)
    assert error.retryable is retryable
    if code is not grpc.StatusCode.RESOURCE_EXHAUSTED:
        assert str(HOST) in error.message


def test_a_grpc_error_detail_restores_the_error_type_hint_and_context() -> None:
    """A refusal with a detail is the error that the scheduler raised, with all it knows."""
    meant = RevisionConflict("it has changed", hint="read it again", context={"revision": "7"})
    detail = error_to_proto(meant).SerializeToString()
    error = to_dray_error(failure(grpc.StatusCode.ABORTED, "it has changed", detail), HOST)
    assert isinstance(error, RevisionConflict)
    assert (error.code, error.hint, error.context["revision"]) == (
        ErrorCode.ABORTED,
        "read it again",
        "7",
    )


def test_an_attempt_timeout_may_not_exceed_the_call_timeout() -> None:
    """An attempt that may take longer than its call is a bug of whoever wrote it down."""
    with pytest.raises(AssertionError):
        ClientLimits(call_s=1.0, attempt_s=2.0)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (
            "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.0.0.1:7400: "
            "Failed to connect to remote host: Connection refused",
            "the connection was refused",
        ),
        ("failed to connect to all addresses; Ssl handshake failed", "the TLS handshake failed"),
        ("failed to connect to all addresses; last error: FD Shutdown", "cannot connect"),
        ("errors resolving a.test:7400: [field:hostname lookup]", "its name cannot be resolved"),
        ("Stream removed (ping timeout)", "the connection timed out"),
        ("Stream removed (Socket closed)", "the connection was lost"),
        ("recvmsg:Connection reset by peer", "the connection was lost"),
        ("Too many pings", "the connection was lost"),
        ("the registry says: Connection refused", "the registry says: Connection refused"),
    ],
)
def test_grpc_connection_error_texts_are_replaced_by_a_short_cause(text: str, cause: str) -> None:
    """Only gRPC's own texts are replaced."""
    error = to_dray_error(failure(grpc.StatusCode.UNAVAILABLE, text), HOST)
    assert error.message == f"{HOST}: {cause}"
