"""Declares an RPC on its handler: who may call it, who serves it, and what a tenant sees.

A handler runs only after its call is authorized and routed. Its form follows the RPC's:

- unary: `(request) -> HandlerResult`.
- a stream of responses: `(request)` yields messages, or `(request, emit)` passes views to `emit`.
- a stream of requests: `(opened, requests)` returns or yields messages. `opened` is the field
  `open` of the first request.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from dray.scheduler.access.core.permissions import Caller, Right, Rule, authorize
from dray.scheduler.access.core.visibility import TenantScope
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S

Emit = Callable[[Any], None]
"""Sends a response, a class of `dray.views`; its header is added."""


class Routing(enum.Enum):
    """Which scheduler serves a call. A call is forwarded at most once."""

    ANY = enum.auto()
    """The one that receives it; but the leader plans a dry run."""
    LOCAL = enum.auto()
    """Always the one that receives it. Required for `authorize_project`, because the leader takes a
    forwarded call as authorized."""
    PREFER_LEADER = enum.auto()
    """The leader; if it does not respond, this one, with all observed state *unknown*."""
    FOLLOW_LEADER = enum.auto()
    """The leader if there is one. For endless streams, which clients reopen when it changes."""
    LEADER = enum.auto()
    """Only the leader."""


@dataclass(frozen=True, slots=True)
class Rpc:
    """The declaration of an RPC, used as the decorator of its handler.

    Attributes:
        method: Its name in `ClusterService`.
        forward_timeout_s: The timeout of a unary call that is forwarded to the leader.
        reads_all_requests: A bidirectional call's client reads only when it has sent everything.
        operator_fields: Fields of the response that a tenant does not get. The objects of other
            projects are removed from the lists of every response.
        check_tenant: Raises if a tenant may not get a response at all.
    """

    method: str
    right: Right
    routing: Routing = Routing.ANY
    rules: Rule = Rule.NONE
    forward_timeout_s: float = FORWARD_TIMEOUT_S
    reads_all_requests: bool = False
    operator_fields: tuple[str, ...] = ()
    check_tenant: Callable[[Any, TenantScope], None] | None = None

    def __call__[Handler: Callable[..., Any]](self, handler: Handler) -> Handler:
        """Mark a method as the handler of this RPC."""
        vars(handler)["rpc"] = self
        return handler

    def authorize(self, caller: Caller, project: str, node: str = "") -> None:
        """Raise PermissionDenied unless the caller may make this call."""
        authorize(caller, self.right, self.rules, project, node)


@dataclass(frozen=True, slots=True)
class AuthorizedCall:
    """The call that is being handled.

    Attributes:
        address: The IP address that it came from; empty: unknown.
        authorize_project: Authorizes and logs it for a project that its handler has determined.
        header: The header of its request.
        project: The project that its request names; empty: none.
    """

    caller: Caller
    address: str
    authorize_project: Callable[[str], None]
    header: Any
    project: str


CURRENT_CALL: Final = ContextVar[AuthorizedCall]("call")  # gRPC runs each call in its own task


def list_rpcs(handlers: type) -> Iterator[tuple[Rpc, str]]:
    """Yield the RPCs that a class declares, each with the name of its handler."""
    for name, member in vars(handlers).items():
        if isinstance(rpc := getattr(member, "rpc", None), Rpc):
            yield rpc, name
