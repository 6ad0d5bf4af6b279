"""Certificates from the current Pebble: renewal information, a slow CA and a closed account."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import threading
import urllib.request

import pytest
from acme import messages

from dray.cluster.ingress import Acme
from dray.scheduler.features.ingress.acme_session import AcmeSession
from dray.scheduler.features.ingress.pem import load_private_key
from dray.scheduler.store.core.records import IngressKey
from tests.lab import upstream
from tests.lab.acme import HERE, acme_server
from tests.lab.acme_proxy import acme_proxy
from tests.lab.ports import free_port
from tests.support.clusters.acme import HOST, acme_cluster

pytestmark = pytest.mark.timeout(600)  # the first run builds Pebble

DAY_S = 86_400.0


@pytest.fixture(name="port")
def _port():
    return free_port()


@pytest.fixture(name="proxy")
def _proxy(port, tmp_path):
    programs = upstream.build("pebble-2.10")
    with (
        acme_server(HERE, tmp_path, leads_to=HERE, http_port=port, programs=programs) as server,
        acme_proxy(server) as proxy,
    ):
        yield proxy


def set_renewal_window(server, chain: bytes, start_unix_s: float, end_unix_s: float) -> None:
    """Make Pebble suggest a window for a certificate."""
    start, end = (
        datetime.datetime.fromtimestamp(unix_s, datetime.UTC).isoformat()
        for unix_s in (start_unix_s, end_unix_s)
    )
    response = json.dumps({"suggestedWindow": {"start": start, "end": end}})
    body = json.dumps({"Certificate": chain.decode(), "ARIResponse": response}).encode()
    url = f"{server.management_url}/set-renewal-info/"
    urllib.request.urlopen(url, body, timeout=10, context=server.tls).close()  # noqa: S310


async def test_a_certificate_is_renewed_when_the_ca_suggests_it(proxy, port, tmp_path):
    """An invalid window is ignored; one in the past, as before a revocation, renews at once."""
    server, polls = proxy.backend, []

    def count_polls(path, forward):
        response = forward()
        if "renewalInfo/" in path:
            polls.append(response.status)
        return response

    proxy.intercept = count_polls
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        first, now_unix_s = await rig.next_attempt(), rig.clock.unix_s()
        await rig.elect_leader()
        await rig.wait(lambda: rig.record().suggested_renewal_unix_s)
        suggested = rig.record()
        default_unix_s = first.ends_unix_s - (first.ends_unix_s - first.begins_unix_s) / 3
        assert abs(suggested.suggested_renewal_unix_s - default_unix_s) <= DAY_S + 1

        await asyncio.to_thread(set_renewal_window, server, first.public, now_unix_s, 0)
        await rig.elect_leader()
        await rig.wait(lambda: len(polls) == 2)
        await asyncio.to_thread(set_renewal_window, server, first.public, 0, now_unix_s - 60)
        assert rig.record() == suggested
        await rig.elect_leader()
        second = await rig.next_attempt(first)
        assert (second.problem, second.suggested_renewal_unix_s, polls) == ("", 0.0, [200] * 3)
        assert "is a replacement of" in await asyncio.to_thread(server.log.read_text)


async def test_a_finalize_response_delayed_by_12_seconds_issues_only_one_certificate(
    proxy, port, tmp_path
):
    """Some CAs sign before they respond."""

    def delay(path, forward):
        response = forward()
        if path.startswith("/finalize"):
            threading.Event().wait(12)
        return response

    proxy.intercept = delay
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        record = await rig.next_attempt()
        assert (record.problem, bool(record.public)) == ("", True)
        assert await asyncio.to_thread(lambda: proxy.backend.issued) == 1


async def test_a_deactivated_account_is_replaced(proxy, port, tmp_path):
    """Its key cannot be registered again, and the new account may not name the old certificate."""
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        first = await rig.next_attempt()
        account = rig.made.first.sealer.unseal(rig.record(IngressKey.ACCOUNT))
        with contextlib.closing(AcmeSession(Acme(proxy.url, proxy.ca_pem), rig.clock)) as session:
            session.sign_with(load_private_key(account.private_key), account.public.decode())
            closing = messages.UpdateRegistration(status="deactivated")
            await session.post(account.public.decode(), closing, lambda _: None)
        await rig.client.renew_ingress_certificates([HOST])
        assert not (await rig.next_attempt(first)).problem
        assert rig.record(IngressKey.ACCOUNT).public != account.public
