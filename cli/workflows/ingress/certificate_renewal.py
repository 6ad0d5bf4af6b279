"""Implements `dray ingress renew`: requests new certificates, and waits for the outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.views.certificates import describe_certificate
from dray.client import Client
from dray.clock import SystemClock
from dray.cluster.certificates import RENEWAL_HOSTS_MAX, is_acme_issuer
from dray.cluster.ingress import is_staging
from dray.errors import DeadlineExceeded, FailedPrecondition, NotFound
from dray.views import CertificateStatus, GetIngressResponse
from dray.views.text import pluralize

POLL_INTERVAL_S: Final = 0.5


async def renew_certificates(
    client: Client, context: Context, names: Sequence[str], *, is_all: bool, timeout_s: float | None
) -> ExitCode:
    """Request certificates, and print the outcome for each name.

    Args:
        names: Host names; none: those whose last attempt failed.
        is_all: Every certificate that comes from the ACME CA.
        timeout_s: How long to wait for the outcome; None: not at all.

    Raises:
        DrayError: A name is unknown, in which case nothing was requested; or the wait timed out.
    """
    hosts = _select_hosts(await client.get_ingress(), names, is_all=is_all)
    if not hosts and is_all:
        context.warn("no certificate comes from an ACME server")
    elif not hosts:
        context.warn("no certificate is failing; to replace valid ones, name them or use --all")
    revision = 0
    for start in range(0, len(hosts), RENEWAL_HOSTS_MAX):
        reply = await client.renew_ingress_certificates(hosts[start : start + RENEWAL_HOSTS_MAX])
        revision = reply.header.store_revision
    if not hosts:
        return ExitCode.CONVERGED
    context.warn(f"requested {pluralize(len(hosts), 'certificate')}")
    if timeout_s is None:
        return ExitCode.CONVERGED
    pending = list(hosts)
    try:
        async with asyncio.timeout(timeout_s):
            return await _report_outcomes(client, context, pending, revision)
    except TimeoutError:
        raise DeadlineExceeded(
            f"the attempt for {pending[0]} has not finished", hint="see `dray ingress status`"
        ) from None


async def warn_of_kept_certificates(client: Client, context: Context, acme_url: str) -> None:
    """Tell the user which certificates a changed `--acme-url` does not replace."""
    now_unix_s = SystemClock().unix_s()
    kept = [
        status
        for status in (await client.get_ingress()).certificates
        if is_acme_issuer(status.issuer)
        and status.issuer != status.next_issuer == f"acme {acme_url}"
        and status.next_attempt_unix_s > now_unix_s + 60
        and not status.problem
    ]
    if kept:
        until = "expiry, as this is a staging server" if is_staging(acme_url) else "renewal"
        context.warn(
            f"keeping {pluralize(len(kept), 'certificate')} of another CA until {until}; "
            "to order from this one now: `dray ingress renew HOST`, or `--all`"
        )


def _select_hosts(ingress: GetIngressResponse, names: Sequence[str], *, is_all: bool) -> list[str]:
    if not ingress.is_enabled:
        raise FailedPrecondition("ingress is not enabled", hint="run `dray ingress enable`")
    statuses = _index_certificates(ingress)
    if is_all:
        return [host for host, status in statuses.items() if is_acme_issuer(status.next_issuer)]
    if not names:
        return [host for host, status in statuses.items() if status.problem]
    hosts = list(dict.fromkeys(name.lower() for name in names))
    for host in hosts:
        if host not in statuses:
            raise NotFound(
                f"no HTTPS route has the name {host!r}", hint="see `dray ingress status`"
            )
    return hosts


async def _report_outcomes(
    client: Client, context: Context, pending: list[str], revision: int
) -> ExitCode:
    """Print each host's outcome, and remove it from `pending`, until none is left."""
    exit_code = ExitCode.CONVERGED
    while pending:
        await asyncio.sleep(POLL_INTERVAL_S)
        ingress = await client.get_ingress()
        if ingress.header.store_revision < revision:  # it does not show the request yet
            continue
        statuses = _index_certificates(ingress)
        for host in tuple(pending):
            status = statuses.get(host)
            if status is not None and status.is_renewal_requested:
                continue
            pending.remove(host)
            text = describe_certificate(status, SystemClock().unix_s()) if status else "no route"
            print(f"{host}: {text}", file=context.out, flush=True)
            if status is None or status.problem:
                exit_code = ExitCode.REFUSED
    return exit_code


def _index_certificates(ingress: GetIngressResponse) -> dict[str, CertificateStatus]:
    """Return the certificates by host name."""
    return {status.host: status for status in ingress.certificates}
