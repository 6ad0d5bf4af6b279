"""The DNS worker against real BIND and Pebble, and the providers' libraries against mocks."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.scheduler.features.ingress.dns.core.jobs import Job, Outcome
from dray.scheduler.features.ingress.dns.runner import run_jobs
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.sealing import NO_SEALER
from tests.lab.acme import HERE, acme_server
from tests.lab.acme_proxy import acme_proxy
from tests.lab.name_servers import name_servers
from tests.lab.ports import free_port
from tests.support.clusters.acme import acme_cluster
from tests.support.dns_providers import ZONE, mock_provider

ONE, TWO, THREE, SIX = "192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1"
CHALLENGE, WILDCARD = f"_acme-challenge.{ZONE}", f"*.{ZONE}"
RECORDS = (
    (ZONE, "A", ONE),
    (ZONE, "AAAA", "2001:db8:0::1"),
    (ZONE, "MX", "10 mail.invalid."),
    (f"www.{ZONE}", "CNAME", f"{ZONE}."),
    (CHALLENGE, "TXT", '"other"'),
)


@pytest.fixture(name="bind")
def _bind(tmp_path):
    lines = [f"{name}. 120 {kind} {value}" for name, kind, value in RECORDS]
    with name_servers(HERE, tmp_path / "dns", "\n".join([*lines, "sub NS ns.invalid."])) as servers:
        yield servers


def run(zone, *jobs):
    """Run jobs in one worker."""
    return asyncio.run(run_jobs(zone, NO_SEALER, jobs))


def check_provider(zone, resolve):
    """Change the apex, a wildcard, a name below that wildcard, and TXT records."""
    steps = (
        (Job(ZONE, [THREE], is_dry_run=True), Outcome([ONE, SIX], 120, [THREE], 120)),
        (Job(ZONE, [TWO, THREE, SIX]), Outcome([ONE, SIX], 120, [TWO, THREE, SIX], 120)),
        (Job(ZONE, [TWO], 90), Outcome([TWO, THREE, SIX], 120, [TWO], 90)),
        (Job(WILDCARD, [ONE]), Outcome([], 0, [ONE], 60)),
        (Job(f"new.{ZONE}", [ONE]), Outcome([], 0, [ONE], 60)),
        (Job(WILDCARD, [TWO, SIX]), Outcome([ONE], 60, [TWO, SIX], 60)),
        (Job(CHALLENGE, added_text="a"), Outcome([], 0, [], 0)),
        (Job(CHALLENGE, added_text="b"), Outcome([], 0, [], 0)),
        (Job(CHALLENGE, removed_text="a"), Outcome([], 0, [], 0)),
    )
    alias, *outcomes = run(zone, Job(f"www.{ZONE}", [ONE]), *(job for job, _ in steps))
    assert outcomes == [expected for _, expected in steps]
    assert "CNAME" in alias.error
    assert [resolve(ZONE, kind) for kind in ("A", "AAAA", "MX")] == [[TWO], [], [RECORDS[2][2]]]
    assert sorted(resolve(CHALLENGE, "TXT")) == ['"b"', '"other"']


@pytest.mark.parametrize("provider", ["cloudflare", "hetzner", "route53"])
def test_a_mocked_provider_changes_only_what_is_asked(provider, monkeypatch):
    """The host's AWS settings have no effect, and a refusal does not repeat the token."""
    monkeypatch.setenv("AWS_PROFILE", "missing")
    with mock_provider(provider) as mock:
        for record in RECORDS:
            mock.add(*record)
        zone = DnsZoneRecord(ZONE, provider, mock.url, (), mock.credentials.encode())
        check_provider(zone, mock.resolve)
        assert all(contents & {ONE, TWO} for contents in mock.history)
        mock.failure = 403
        (refused,) = run(zone, Job(ZONE, [ONE]))
        assert refused.error
        assert mock.credentials.rpartition(":")[2] not in refused.error


def test_bind_changes_only_what_is_asked_and_its_refusals_are_errors(bind):
    """Those of a name outside the key's policy, a delegated name, and a wrong key."""
    zone = DnsZoneRecord(ZONE, "rfc2136", bind.server, (), bind.credentials.encode())
    check_provider(zone, bind.resolve)
    denied, delegated = run(zone, Job(f"ns.{ZONE}", [ONE]), Job(f"a.sub.{ZONE}", [ONE]))
    assert "REFUSED" in denied.error
    assert "not authoritative" in delegated.error
    (wrong,) = run(replace(zone, credentials=b"hmac-sha256:dray:AAAAAAAA"), Job(ZONE))
    assert "signature" in wrong.error


@pytest.fixture(name="proxy")
def _proxy(bind, tmp_path):
    server = acme_server(HERE, tmp_path, leads_to=HERE, resolver=bind.server)
    with server as pebble, acme_proxy(pebble) as proxy:
        yield proxy


async def test_only_a_wildcard_that_was_handed_over_gets_a_certificate(bind, proxy, tmp_path):
    """It needs no script, and leaves no record behind."""
    other = f"*.tenant.{ZONE}"
    async with acme_cluster(free_port(), tmp_path) as rig:
        rig.made.lead()
        assert not await rig.dray(*bind.build_add_arguments(WILDCARD), "--certificate-only", "-d")
        await rig.enable(proxy)
        await rig.route(WILDCARD, other)
        record = await rig.next_attempt(host=WILDCARD)
        assert record.public, record.problem
        assert "dray ingress dns add" in (await rig.next_attempt(host=other)).problem
    assert await asyncio.to_thread(bind.resolve, CHALLENGE, "TXT") == ['"other"']
