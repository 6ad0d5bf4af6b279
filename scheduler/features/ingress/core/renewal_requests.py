"""Drafts the write that asks the leader for new ingress certificates now."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dray.cluster.certificates import RENEWAL_HOSTS_MAX
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import StoreRevision
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.state.core.ingress.routes import acme_settings, required_certificates
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import ingress_key
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import RenewIngressCertificatesResponse


def request_renewal(snapshot: Snapshot, call: WriteContext, hosts: Sequence[str]) -> Draft:
    """Mark the certificates of host names as due; they are served until they are replaced.

    Raises:
        InvalidRequest: There are no hosts or too many, or the call has a revision to compare.
        FailedPrecondition: Ingress is not enabled.
        NotFound: No HTTPS route has one of the names.
    """
    if not 1 <= len(hosts) <= RENEWAL_HOSTS_MAX:
        raise InvalidRequest(
            f"name from 1 to {RENEWAL_HOSTS_MAX} hosts, not {len(hosts)}",
            context={"field": "hosts"},
        )
    if call.if_revision is not None:
        raise InvalidRequest("certificates have no revision", context={"field": "if_revision"})
    if acme_settings(snapshot) is None:
        raise FailedPrecondition("ingress is not enabled", hint="run `dray ingress enable`")
    required, records = required_certificates(snapshot), {}
    for host in hosts:
        if host not in required:
            raise NotFound(
                f"no HTTPS route has the name {host[:253]!r}", hint="see `dray ingress status`"
            )
        old = snapshot.ingress_keys.get(host) or IngressKey(host, issuer=required[host].issuer)
        records[host] = replace(old, requested_unix_s=call.now_unix_s)
    puts = tuple(Put(ingress_key(host), encode(record)) for host, record in records.items())
    revisions = snapshot.mod_revisions
    return Draft(
        tuple(
            Compare(put.key, CompareField.MOD_REVISION, revisions.get(put.key, StoreRevision(0)))
            for put in puts
        ),
        puts,
        replace(snapshot, ingress_keys={**snapshot.ingress_keys, **records}),
        RenewIngressCertificatesResponse(),
    )
