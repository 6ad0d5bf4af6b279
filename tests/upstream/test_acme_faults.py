"""Faults of the CA and of its account, injected by a proxy before Pebble; too slow for CI."""

from __future__ import annotations

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cluster.ingress import IMAGE, PROXY, Acme, proxy_project
from dray.scheduler.store.core.keys import KEY_ROOT
from dray.scheduler.store.core.records import IngressKey
from tests.lab.acme import EAB_KEY, EAB_KEY_ID, HERE, acme_server
from tests.lab.acme_proxy import Response, acme_proxy, problem
from tests.lab.ports import free_port
from tests.support.clusters.acme import HOST, acme_cluster, count_issued, metric

DAY_S = 86_400.0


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


@pytest.fixture(name="eab_pebble", scope="module")
def _eab_pebble(port, tmp_path_factory):
    directory = tmp_path_factory.mktemp("eab")
    with acme_server(HERE, directory, leads_to=HERE, http_port=port, requires_eab=True) as server:
        yield server


async def test_certificate_expiring_and_expired_events_are_each_emitted_once(proxy, port, tmp_path):
    """The CA is down when the renewal is due; a new leader repeats no event."""
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        ends_unix_s = (await rig.next_attempt()).ends_unix_s
        proxy.intercept = lambda *_: Response(403)
        for left_s in (10 * DAY_S, -1.0):
            rig.skip_time(ends_unix_s - left_s - rig.clock.unix_s())
            await rig.wait(
                lambda s=left_s: rig.record().expiry_reported_unix_s >= ends_unix_s - s - 1
            )
            (warning,) = (await rig.client.get_status()).certificate_warnings
            assert (warning.is_expiring, warning.ends_unix_s) == (True, ends_unix_s)
            await rig.stop_leader()
            assert metric(rig, "certificate_expiry_timestamp_seconds") is None
            await rig.elect_leader()
            await rig.wait(lambda: metric(rig, "certificate_expiry_timestamp_seconds"))
        assert metric(rig, "certificate_expiry_timestamp_seconds") == ends_unix_s
        reasons = [reason for reason in await rig.events() if "expir" in reason]
        assert reasons == ["certificate expiring", "certificate expired"]


@pytest.mark.parametrize("fault", ["lost responses", "503"])
async def test_an_order_survives_one_fault_in_each_request(proxy, pebble, port, tmp_path, fault):
    """The CA has acted on a request whose response is lost; a 503 asks for a pause."""
    paths = set()

    def fail_once(path, forward):
        if path in paths:
            return forward()
        paths.add(path)
        if fault == "503":
            return Response(503, headers=[("Retry-After", "3")])
        forward()
        return None

    proxy.intercept, issued = fail_once, await count_issued(pebble)
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        record = await rig.next_attempt()
        assert (record.problem, bool(record.public)) == ("", True)
        assert await count_issued(pebble) == issued + 1
        assert (3.0 in rig.clock.sleeps_s) == (fault == "503")


async def test_an_invalid_order_records_the_cas_reason_and_is_discarded(proxy, port, tmp_path):
    """Pebble does not check CAA records, so the proxy turns its order invalid."""
    caa = problem(403, "caa", "CAA record for example.com prevents issuance")

    def invalidate(path, forward):
        response = forward()
        order = json.loads(response.body) if path.startswith("/my-order") else {}
        if order.get("status") in ("processing", "valid"):
            order |= {"status": "invalid", "error": json.loads(caa.body)}
            response.body = json.dumps(order).encode()
        return response

    proxy.intercept = invalidate
    async with acme_cluster(port, tmp_path) as rig:
        await rig.enable(proxy)
        await rig.route(HOST)
        assert "CAA record for example.com prevents issuance" in (await rig.next_attempt()).problem
        assert not rig.record(IngressKey.ORDER + HOST).public


async def test_an_account_that_the_ca_has_lost_is_registered_again(
    proxy, pebble, eab_pebble, port, tmp_path
):
    """Another Pebble behind the same URL is a CA that has lost its database."""
    proxy.backend = eab_pebble
    async with acme_cluster(port, tmp_path) as rig:
        acme = Acme(proxy.url, proxy.ca_pem, "", EAB_KEY_ID, EAB_KEY)
        await rig.client.apply_project(proxy_project(IMAGE, acme, is_everywhere=True))
        await rig.route(HOST)
        assert (await rig.next_attempt()).public
        proxy.backend = pebble
        await rig.enable(proxy)
        await rig.route(HOST, "new.example.com")
        record = await rig.next_attempt(host="new.example.com")
        assert (record.problem, bool(record.public)) == ("", True)


async def test_external_account_binding_keeps_its_key_secret(eab_pebble, port, tmp_path, capsys):
    """The error without it names the flags; the key is neither printed nor stored in the clear."""
    key_file = tmp_path / "eab"
    await asyncio.to_thread(key_file.write_text, f"{EAB_KEY}\n")
    enable = ["ingress", "enable", "-d", "--acme-url", eab_pebble.url]
    enable += ["--acme-authority", str(eab_pebble.authority)]
    binding = ["--acme-eab-key-id", EAB_KEY_ID, "--acme-eab-key-file"]
    async with acme_cluster(port, tmp_path) as rig:
        assert await rig.dray(*enable) == ExitCode.CONVERGED
        await rig.route(HOST)
        assert "--acme-eab-key-file" in (await rig.next_attempt()).problem
        assert await rig.dray(*enable, *binding, EAB_KEY) == ExitCode.USAGE
        assert await rig.dray(*enable, *binding, str(key_file)) == ExitCode.CONVERGED
        assert await rig.dray("ingress", "renew") == ExitCode.CONVERGED
        assert rig.made.first.mirror.snapshot.services[PROXY].revision == 1  # no proxy restarts
        assert EAB_KEY not in "".join(capsys.readouterr())
        items = (await rig.made.writer.list(KEY_ROOT)).items
        assert not [item.key for item in items if EAB_KEY.encode() in item.value]


async def test_a_hanging_ca_delays_neither_the_status_nor_local_names(proxy, port, tmp_path):
    """Orders use no thread of the default pool, and no slot of other certificates."""
    hanging, released = threading.Event(), threading.Event()

    def hang(*_):
        hanging.set()
        released.wait(60)

    proxy.intercept = hang
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    async with acme_cluster(port, tmp_path) as rig:
        try:
            await rig.enable(proxy)
            await rig.route(*(f"n{number}.example.com" for number in range(9)), "shop.test")
            await rig.wait(hanging.is_set)
            await rig.client.get_status()
            assert (await rig.next_attempt(host="shop.test")).public
            assert not rig.record("n0.example.com").problem  # its request has not timed out
        finally:
            await rig.stop_leader()
            released.set()
