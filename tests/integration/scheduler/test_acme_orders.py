"""The certificate loop, the API and the CLI against Pebble, behind a proxy that injects faults."""

from __future__ import annotations

import asyncio
import threading

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cluster.ingress import IMAGE, Acme, proxy_project
from dray.errors import InvalidRequest, NotFound
from dray.scheduler.store.core.records import IngressKey
from tests.lab.acme import HERE, acme_server
from tests.lab.acme_proxy import Response, acme_proxy
from tests.lab.ports import free_port
from tests.support.clusters.acme import HOST, acme_cluster, count_issued, metric

# As lego's provider `exec` calls it; it tells the name server that Pebble asks.
HOOK = """#!/bin/sh
echo "$@" >>"$0.log"
[ "$1" = present ] && what=set-txt || what=clear-txt
exec curl -sf -d "{\\"host\\": \\"$2\\", \\"value\\": \\"$3\\"}" "URL/$what"
"""


@pytest.fixture(name="port", scope="module")
def _port():
    return free_port()


@pytest.fixture(name="pebble", scope="module")
def _pebble(port, tmp_path_factory):
    with acme_server(HERE, tmp_path_factory.mktemp("ca"), leads_to=HERE, http_port=port) as server:
        yield server


@pytest.fixture(name="proxy")
def _proxy(pebble):
    with acme_proxy(pebble) as proxy:
        yield proxy


async def test_a_failed_order_shows_in_events_and_status_and_ingress_renew_retries_it(
    proxy, port, tmp_path, capsys
):
    """DNS is repaired after three failed orders, 16 minutes before the next."""
    async with acme_cluster(port, tmp_path) as rig:
        rig.is_dns_broken = True
        await rig.enable(proxy)
        await rig.route(HOST)
        record = await rig.next_attempt()
        rig.skip_time(60)
        await rig.next_attempt(record)
        assert await rig.dray("ingress", "renew") == ExitCode.REFUSED
        assert await rig.events() == ["certificate failed"] * 3
        assert "did not match this challenge" in capsys.readouterr().out
        for command in (["status"], ["ingress", "status"]):
            await rig.dray(*command)
            assert "; next try in 1" in capsys.readouterr().out
        service = (await rig.client.get_service("shop", "web")).service
        assert f"UTC, or run `dray ingress renew {HOST}`" in service.problems[-1]
        await rig.wait(lambda: metric(rig, "certificate_failures") == 3)
        next_unix_s = metric(rig, "certificate_next_attempt_timestamp_seconds")
        assert next_unix_s == rig.record().failed_unix_s + 16 * 60

        with pytest.raises(NotFound, match="no HTTPS route"):
            await rig.client.renew_ingress_certificates([HOST, "typo.example.com"])
        with pytest.raises(InvalidRequest, match="from 1 to 50"):
            await rig.client.renew_ingress_certificates([HOST] * 51)
        assert not rig.record().requested_unix_s
        rig.is_dns_broken = False
        assert await rig.dray("ingress", "renew") == ExitCode.CONVERGED
        assert f"more days, from {proxy.url}" in capsys.readouterr().out
        assert not (await rig.client.get_status()).certificate_warnings
        assert (await rig.events())[-1] == "certificate issued"


@pytest.mark.parametrize("query", ["?staging", "?another"])
async def test_after_switching_ca_a_valid_certificate_is_replaced_only_on_renew(
    proxy, port, tmp_path, query
):
    """New names come from it at once. Back at the first CA, staging certificates are replaced."""
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        trusted, account = await rig.next_attempt(), rig.record(IngressKey.ACCOUNT).public
        await rig.enable(proxy, query)
        await rig.route(HOST, "new.example.com")
        assert (await rig.next_attempt(host="new.example.com")).issuer.endswith(query)
        assert rig.record() == trusted
        assert await rig.dray("ingress", "renew", HOST) == ExitCode.CONVERGED
        replaced = rig.record()
        assert replaced.issuer.endswith(query)
        await rig.enable(proxy)
        if query == "?another":
            assert await rig.dray("ingress", "renew", "--all") == ExitCode.CONVERGED
        assert (await rig.next_attempt(replaced)).issuer == trusted.issuer
        assert rig.record(IngressKey.ACCOUNT).public == account


@pytest.mark.parametrize("interruption", ["outage", "leader change"])
async def test_an_order_interrupted_after_finalizing_resumes_without_a_reissue(
    proxy, pebble, port, tmp_path, interruption
):
    """Its order is continued, instead of spending another certificate of the rate limit."""
    finalized, recovered = threading.Event(), threading.Event()

    def interrupt(path, forward):
        if finalized.is_set() and not recovered.is_set():
            if interruption == "leader change":
                recovered.wait(60)
            return Response(503, headers=[("Retry-After", "7200")])
        response = forward()
        if path.startswith("/finalize"):
            finalized.set()
        return response

    proxy.intercept, issued = interrupt, await count_issued(pebble)
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        if interruption == "outage":
            failed = await rig.next_attempt()
            recovered.set()
            (warning,) = (await rig.client.get_status()).certificate_warnings
            assert warning.next_attempt_unix_s == failed.failed_unix_s + 7_200
            assert b"PRIVATE KEY" not in rig.record(IngressKey.ORDER + HOST).private_key
            rig.skip_time(7_200)
        else:
            await rig.wait(finalized.is_set)
            await rig.stop_leader()
            recovered.set()
            await rig.elect_leader()
        await rig.wait(lambda: rig.record().public)
        assert await count_issued(pebble) == issued + 1
        assert not rig.record(IngressKey.ORDER + HOST).public


async def test_a_wildcard_name_needs_a_working_dns_command(proxy, pebble, port, tmp_path):
    """Each failure has its reason, as has a CA whose own certificate is not trusted."""
    host, hook = "*.example.com", tmp_path / "hook"
    await asyncio.to_thread(hook.write_text, HOOK.replace("URL", pebble.dns_management_url))
    await asyncio.to_thread(hook.chmod, 0o700)
    async with acme_cluster(port, tmp_path) as rig:
        await rig.client.apply_project(proxy_project(IMAGE, Acme(proxy.url), is_everywhere=True))
        await rig.route(host)
        record = await rig.next_attempt(host=host)
        assert "certificate verify failed" in record.problem
        await rig.enable(proxy)
        for rig.dns_command, reason in (
            ("", "needs a DNS-01 challenge"),
            ("false", "acme_dns failed: status 1"),
            (str(hook), ""),
        ):
            await rig.elect_leader()
            await rig.client.renew_ingress_certificates([host])
            record = await rig.next_attempt(record, host)
            assert reason in record.problem
        assert record.public
    calls = (await asyncio.to_thread((tmp_path / "hook.log").read_text)).splitlines()
    assert [call.split()[:2] for call in calls] == [
        ["present", "_acme-challenge.example.com."],
        ["cleanup", "_acme-challenge.example.com."],
    ]
