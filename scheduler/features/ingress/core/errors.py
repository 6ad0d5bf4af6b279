"""Defines the errors of ACME orders, apart from the client, which is imported only when needed."""

from __future__ import annotations

from typing import Final

from dray.errors import FailedPrecondition

_TOO_MANY_REQUESTS: Final = 429


class CaError(FailedPrecondition):
    """A request to the ACME CA failed, or the CA took too long.

    Attributes:
        status: The HTTP status; 0: there was no error response.
        problem_type: The ACME error without its namespace, such as "rateLimited"; empty: none.
        retry_after_s: How long the CA asks clients to wait; 0: it does not say.
        is_transient: The same request may succeed in a moment.
    """

    def __init__(
        self,
        message: str,
        *,
        status: int = 0,
        problem_type: str = "",
        retry_after_s: float = 0.0,
        is_transient: bool = False,
    ) -> None:
        """Describe the failure."""
        super().__init__(message)
        self.status = status
        self.problem_type = problem_type
        self.retry_after_s = retry_after_s
        self.is_transient = is_transient

    @property
    def is_refusal(self) -> bool:
        """Whether the CA itself, not a gateway before it, rejects the request for good."""
        is_temporary = self.is_transient or self.status == _TOO_MANY_REQUESTS
        return bool(self.problem_type) and not is_temporary


class OrderFailed(FailedPrecondition):
    """An ACME order will never give a certificate."""
