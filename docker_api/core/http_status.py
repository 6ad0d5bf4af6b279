"""Maps dray's error codes to the HTTP statuses of Docker's API."""

from __future__ import annotations

from typing import Final

from dray.errors import DrayError, ErrorCode

__all__ = ["get_http_status"]

_HTTP_STATUS_BY_ERROR_CODE: Final = {
    ErrorCode.INVALID_ARGUMENT: 400,
    ErrorCode.OUT_OF_RANGE: 400,
    ErrorCode.RESOURCE_EXHAUSTED: 400,
    ErrorCode.UNAUTHENTICATED: 403,
    ErrorCode.PERMISSION_DENIED: 403,
    ErrorCode.NOT_FOUND: 404,
    ErrorCode.ALREADY_EXISTS: 409,
    ErrorCode.ABORTED: 409,
    ErrorCode.FAILED_PRECONDITION: 409,
    ErrorCode.UNIMPLEMENTED: 501,
    ErrorCode.UNAVAILABLE: 503,
    ErrorCode.DEADLINE_EXCEEDED: 503,
}


def get_http_status(error: DrayError) -> int:
    """Return the HTTP status that carries a failure."""
    return _HTTP_STATUS_BY_ERROR_CODE.get(error.code, 500)
