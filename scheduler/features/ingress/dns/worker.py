"""Changes DNS records in a process of its own, so that the scheduler loads no provider's library.

It reads a JSON object with a zone's settings and `jobs`, and writes one line with the `Outcome` of
each job. No outcome repeats the credentials.
"""

from __future__ import annotations

import json
import resource
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Final

from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress.dns.core.jobs import Job, Outcome
from dray.scheduler.features.ingress.dns.core.record_sets import (
    ADDRESS_TYPES,
    AddressPlan,
    RecordSet,
    normalize_value,
    plan_addresses,
)
from dray.scheduler.features.ingress.dns.providers.interface import Provider
from dray.utils.outgoing_tls import configure_libraries

ERROR_CHARS_MAX: Final = 300
# Each change at Hetzner is an action of several seconds, and a failover would wait for their sum.
# No source says whether a zone runs its actions side by side; one that is refused is retried.
_PARALLEL_PROVIDERS: Final = frozenset({"hetzner"})
_PARALLEL_JOBS_MAX: Final = 10  # as many connections as `requests` keeps


def main() -> None:
    """Serve one request."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a dump would hold the credentials
    configure_libraries()
    for outcome in _serve(json.load(sys.stdin)):
        print(json.dumps(asdict(outcome)), flush=True)


def _serve(request: dict[str, Any]) -> Iterator[Outcome]:
    jobs, credentials = [Job(**job) for job in request["jobs"]], request["credentials"]
    try:
        provider = _connect(request["provider"], request["zone"], request["server"], credentials)
    except Exception as error:  # noqa: BLE001 - the libraries' errors have no common base
        yield from [_describe_failure(error, credentials)] * len(jobs)
        return
    is_parallel = request["provider"] in _PARALLEL_PROVIDERS
    is_parallel &= len({job.name for job in jobs}) == len(jobs)
    with ThreadPoolExecutor(_PARALLEL_JOBS_MAX if is_parallel else 1) as threads:
        yield from threads.map(partial(_try_job, provider, credentials), jobs)


def _try_job(provider: Provider, credentials: str, job: Job) -> Outcome:
    try:
        return _run_job(provider, job)
    except Exception as error:  # noqa: BLE001 - one name must not stop the others
        return _describe_failure(error, credentials)


def _connect(provider: str, zone: str, server: str, credentials: str) -> Provider:
    match provider:
        case "cloudflare":
            from dray.scheduler.features.ingress.dns.providers.cloudflare import Cloudflare

            return Cloudflare(zone, server, credentials)
        case "hetzner":
            from dray.scheduler.features.ingress.dns.providers.hetzner import Hetzner

            return Hetzner(zone, server, credentials)
        case "rfc2136":
            from dray.scheduler.features.ingress.dns.providers.rfc2136 import Rfc2136

            return Rfc2136(zone, server, credentials)
        case "route53":
            from dray.scheduler.features.ingress.dns.providers.route53 import Route53

            return Route53(zone, server, credentials)
    raise FailedPrecondition(f"this release of dray does not know the provider {provider}")


def _run_job(provider: Provider, job: Job) -> Outcome:
    before = provider.read(job.name)
    if "CNAME" in before:
        target = min(before["CNAME"].values).rstrip(".")
        raise FailedPrecondition(f"it is a CNAME for {target}, which dray does not replace")
    if job.addresses is None:
        plan = AddressPlan(_plan_text(before.get("TXT", RecordSet()), job))
    else:
        plan = plan_addresses(before, job.addresses, job.ttl_s)
    after = {**before, **plan.changes}
    if plan.changes and not job.is_dry_run:
        for kind, records in plan.changes.items():
            provider.write(job.name, kind, records)
        after = provider.read(job.name)
        for kind, records in plan.changes.items():
            if after.get(kind, RecordSet()).values != records.values:
                raise FailedPrecondition(f"the provider does not show the new {kind} records")
    return Outcome(*_summarize(before), *_summarize(after), plan.problem)


def _plan_text(old: RecordSet, job: Job) -> dict[str, RecordSet]:
    values = old.values
    if job.added_text:
        values |= {normalize_value("TXT", job.added_text)}
    if job.removed_text:
        values -= {normalize_value("TXT", job.removed_text)}
    return {} if values == old.values else {"TXT": replace(old, values=values)}


def _summarize(by_type: Mapping[str, RecordSet]) -> tuple[list[str], int]:
    sets = [by_type[kind] for kind in ADDRESS_TYPES if kind in by_type and by_type[kind].values]
    addresses = [value for records in sets for value in sorted(records.values)]
    return addresses, max((records.ttl_s for records in sets), default=0)


def _describe_failure(error: BaseException, credentials: str) -> Outcome:
    cause = error
    while (inner := cause.__cause__ or cause.__context__) is not None:
        cause = inner
    text = getattr(cause, "strerror", None) or str(error) or type(error).__name__
    text = text.replace(credentials.rpartition(":")[2], "…")
    printable = "".join(char if char.isprintable() else " " for char in text[:ERROR_CHARS_MAX])
    return Outcome(error=printable)


if __name__ == "__main__":
    main()
