"""Exchanges a login token for a certificate, and saves it as a context."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.addresses import HostPort, parse_host_port
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cluster.ports import API_PORT
from dray.contexts.managers import list_managers
from dray.contexts.store import ContextStore, validate_context_name

if TYPE_CHECKING:
    from dray.client.joining import JoinResult
    from dray.views import User


def open_context_store(context: Context, name: str | None) -> ContextStore:
    """Return the user's contexts, and check that one can be saved before a token is used up."""
    if name is not None:
        validate_context_name(name)
    contexts = context.saved_contexts
    contexts.check_writable()
    return contexts


def redeem_login_token(
    context: Context, contexts: ContextStore, address: HostPort, token: str, name: str | None
) -> ExitCode:
    """Exchange a token for a certificate, save it as the current context, and print the result."""
    import asyncio

    from dray.cli.workflows.access.saved_context import fetch_user, save_login_context
    from dray.client.joining import join_with_token

    async def log_in() -> tuple[JoinResult, User | None]:
        admitted = await join_with_token(address, token)
        return admitted, await fetch_user([address], admitted.tls, admitted.reply.name)

    admitted, user = asyncio.run(log_in())
    reply = admitted.reply
    saved = save_login_context(
        contexts,
        [
            address,
            *list_managers(reply.header, address),
            *(parse_host_port(scheduler, API_PORT) for scheduler in reply.schedulers),
        ],
        admitted.tls,
        user=reply.name,
        known=user,
        cluster_id=reply.header.cluster_id or "",
        name=name or "",
    )
    if admitted.clock_skew_message:
        context.warn(f"warning: {admitted.clock_skew_message}")
    print(f"logged in as {reply.name}{_permissions_suffix(user)}", file=context.out)
    print(f"commands now use this cluster, as the context {saved.name}", file=context.out)
    print(f"try: {_suggest_next_command(user)}", file=context.out)
    return ExitCode.CONVERGED


def _permissions_suffix(user: User | None) -> str:
    from dray.cli.views.access import describe_permissions

    return f"; you may {describe_permissions(user)}" if user else ""


def _suggest_next_command(user: User | None) -> str:
    """Return the command to suggest after a login."""
    from dray.views import Role

    is_deploying = user is not None and user.role in (Role.ADMIN, Role.DEPLOYER, Role.TENANT)
    return "dray up" if is_deploying else "dray status"
