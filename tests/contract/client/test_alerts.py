"""Problems reach real HTTP and SMTP servers, once, across failures and a change of leader."""

from __future__ import annotations

import asyncio
import email.policy
import json
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from aiosmtpd.smtp import SMTP

from dray.cli.workflows.ingress import port_probes
from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest, NotFound
from dray.model import AttemptState
from dray.scheduler.features.alerts import dispatcher, loop
from dray.scheduler.features.alerts.core import tracking
from dray.scheduler.features.alerts.core.chat import defuse_markup
from dray.scheduler.features.alerts.core.messages import TEST_MESSAGE, build_message
from dray.scheduler.features.alerts.sender import identify_service, send_message
from dray.scheduler.features.projects.core import problems as services
from dray.scheduler.store.core.alert_records import AlertTargetRecord
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import alert_target_key, preview_key
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL, PreviewOrigin
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.interface import Delete, Put
from dray.utils.backoff import Backoff
from dray.views import AlertTarget, LogLine, LogLines, Problem, SyncSpec, Verdict
from dray.views.text import format_last_output
from tests.contract.client.commands import run_command
from tests.contract.client.rig import FakeRelay, cluster, project_of, running
from tests.contract.sync.rig import FENCE, run_in_background
from tests.support.builders import a_node, a_service, a_slot, a_task, an_id, task_id

TIMEOUT_S = 120.0  # each message starts a process
HOSTILE = b"\x1b[31m<script>alert(1)</script> @everyone <!channel> [x](http://e.test)\x07"


class Receiver:
    """An HTTP server and an SMTP server that queue what they get."""

    def __init__(self):
        self.status, self.url, self.smtp_port = 200, "", 0
        self.requests, self.mails = asyncio.Queue(), asyncio.Queue()

    async def serve_http(self, reader, writer):
        """Queue the status and the body of one request."""
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        length = head.partition(b"content-length: ")[2].partition(b"\r")[0]
        self.requests.put_nowait((self.status, await reader.readexactly(int(length or 0))))
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 2\r\n\r\nok" % self.status)
        writer.close()

    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        """Refuse one address."""
        envelope.rcpt_tos.append(address)
        return "550 no such mailbox" if address.startswith("gone@") else "250 OK"

    async def handle_DATA(self, _server, _session, envelope):
        """Queue a mail."""
        self.mails.put_nowait(email.message_from_bytes(envelope.content, policy=email.policy.SMTP))
        return "250 OK"

    async def next_accepted(self):
        """Return the next body that was not refused."""
        while (request := await asyncio.wait_for(self.requests.get(), TIMEOUT_S))[0] != 200:
            pass
        return json.loads(request[1] or "null")


@asynccontextmanager
async def receiving():
    """Run a receiver on the loopback."""
    receiver, events = Receiver(), asyncio.get_running_loop()
    async with (
        await asyncio.start_server(receiver.serve_http, "127.0.0.1") as http,
        await events.create_server(lambda: SMTP(receiver, hostname="t"), "127.0.0.1") as smtp,
    ):
        receiver.url = f"http://127.0.0.1:{http.sockets[0].getsockname()[1]}/secret-token"
        receiver.smtp_port = smtp.sockets[0].getsockname()[1]
        yield receiver


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """Shorten all timers, and keep requests away from a proxy."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(services, "CRASH_LOOP_GRACE_S", 0.0)
    monkeypatch.setattr(tracking, "RECOVERY_S", 0.01)
    monkeypatch.setattr(dispatcher, "RETRY_BACKOFF", Backoff(0.001, 0.001))
    for name in ("GROUP_WAIT_S", "MESSAGE_INTERVAL_MIN_S"):
        monkeypatch.setattr(dispatcher, name, 0.0)


async def wait_until_stored(made, holds):
    """Wait until the stored problems meet a condition."""
    mirror = made.first.mirror
    async with asyncio.timeout(TIMEOUT_S):
        while not ((log := mirror.snapshot.problem_log) and holds(log.problems)):
            await mirror.wait_changed(mirror.snapshot.revision)


@pytest.mark.slow
async def test_a_crash_loop_alert_survives_a_failing_target_and_leader_changes():
    """Its message has the log lines; the third leader sends only the recovery."""
    task = a_task(1, a_slot(1))
    looping = replace(running(task), restarts=3, short_runs_s=(1.0,) * 3)

    @asynccontextmanager
    async def open_relay(_, request):
        assert request.logs is None or request.logs.hides_secrets
        yield FakeRelay([LogLines((LogLine(task_id(1), task.slot, line=b"no table\n"),))], request)

    async with receiving() as receiver, cluster(2) as made, made.client(made.schedulers[1]) as root:
        made.first.relays.open = open_relay
        await made.register(a_node(1))
        await root.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        await root.set_alert_target(receiver.url, AlertTarget(includes_logs=True))
        made.report(looping)
        made.lead()
        receiver.status = 503
        async with run_in_background(made.first.alerts.run(FENCE)):
            for _ in range(2):
                await asyncio.wait_for(receiver.requests.get(), TIMEOUT_S)
            assert (await root.list_alert_targets()).targets[0].problem == "HTTP status 503"
        receiver.status = 200
        async with run_in_background(made.first.alerts.run(FENCE)):
            message = await receiver.next_accepted()
            await wait_until_stored(made, lambda problems: problems[0].notified)
        assert message["title"] == "dray: shop/web (crash-loop)"
        assert message["problems"][0]["log_lines"] == ["no table"]
        await root.set_silence(60, project="shop")
        assert (await root.list_problems()).problems[0].is_silenced
        made.report(running(task))
        made.lead()
        async with run_in_background(made.first.alerts.run(FENCE)):
            assert (await receiver.next_accepted())["status"] == "resolved"
            assert not (await root.list_problems()).problems
            assert (await root.list_problems("shop", with_ended=True)).problems[0].ended_unix_s
            await root.set_alert_target(receiver.url, AlertTarget(is_heartbeat=True))
            assert await receiver.next_accepted() is None


async def test_a_preview_is_diagnosed_only_on_request_and_raises_no_alert(monkeypatch):
    """The same crash loop is a problem once its project is no preview."""
    monkeypatch.setattr(tracking, "RECOVERY_S", 3600.0)
    task, polled = a_task(1, a_slot(1)), asyncio.Event()
    store_log = loop.ProblemLoop._store_log
    monkeypatch.setattr(loop.ProblemLoop, "_store_log", lambda it: polled.set() or store_log(it))
    async with cluster() as made, made.client() as root:
        await made.register(a_node(1))
        await root.apply_project(
            replace(project_of(a_service(replicas=1)), labels=(PREVIEW_LABEL,))
        )
        sync = SyncRecord("shop", SyncSpec("/r"), an_id(1), preview=PreviewOrigin("site", "x"))
        await made.write(Put(preview_key("shop"), encode(sync)))
        await made.assign({1: [task]})
        made.report(replace(running(task), restarts=3, short_runs_s=(1.0,) * 3))
        made.lead()
        async with run_in_background(made.first.alerts.run(FENCE)):
            await asyncio.wait_for(polled.wait(), TIMEOUT_S)
            assert not (await root.list_problems("shop")).problems
            assert not (await root.list_problems(with_diagnosis=True)).diagnosis.problems
            assert (await root.list_problems("shop", with_diagnosis=True)).diagnosis.problems
            await made.write(Delete(preview_key("shop")))
            await wait_until_stored(made, bool)


async def test_a_problem_whose_symptom_is_gone_is_listed_as_no_longer_seen(monkeypatch):
    """It stays open, without its advice."""
    monkeypatch.setattr(tracking, "RECOVERY_S", 3600.0)
    task = a_task(1, a_slot(1))
    async with cluster() as made, made.client() as root:
        await made.register(a_node(1))
        await root.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        made.report(replace(running(task), restarts=3, short_runs_s=(1.0,) * 3))
        made.lead()
        async with run_in_background(made.first.alerts.run(FENCE)), asyncio.timeout(TIMEOUT_S):
            await wait_until_stored(made, bool)
            (before,) = (await root.list_problems()).problems
            made.report(running(task))
            made.lead()
            while (after := (await root.list_problems()).problems[0]) == before:
                pass
    assert after.message == f"no longer seen, and ends after 3600 s without it: {before.message}"
    assert before.next_step
    assert (after.next_step, after.ended_unix_s) == ("", 0)


async def test_a_target_that_an_earlier_release_stored_gets_no_container_output():
    """A task's reason quotes its last line, and so does the stored problem that ends."""
    task = a_task(1, a_slot(1))
    cause = "it failed with exit code 3"
    failed = replace(running(task), state=AttemptState.FAILED, reason=f"{cause}: no table")
    async with receiving() as receiver, cluster() as made, made.client() as root:
        await made.register(a_node(1))
        await root.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        record = AlertTargetRecord(AlertTarget("old", "Webhook"), receiver.url.encode())
        await made.write(Put(alert_target_key("old"), encode(record)))
        assert (await root.list_alert_targets()).targets[0].omits_logs
        made.report(replace(failed, restarts=3, short_runs_s=(1.0,) * 3, next_attempt_unix_s=1.0))
        made.lead()
        async with run_in_background(made.first.alerts.run(FENCE)):
            firing = await receiver.next_accepted()
            assert "no table" in (await root.list_problems()).problems[0].message
            made.report(running(task))
            made.lead()
            resolved = await receiver.next_accepted()
    assert firing["text"].startswith(f"shop/web keeps crashing\nCause: {cause}\n")
    assert f"shop/web. It was: its container keeps crashing: {cause}\n" in resolved["text"]
    assert resolved["status"] == "resolved"
    assert "no table" not in json.dumps([firing, resolved])


@pytest.mark.parametrize(("flags", "has_logs"), [((), False), (("--logs",), True)])
async def test_a_target_is_stored_so_that_an_earlier_leader_obeys_it(flags, has_logs):
    """That one sends logs unless `omits_logs` is set."""
    async with cluster() as made:
        command = ("alert", "add", "--heartbeat", "http://127.0.0.1:1/", *flags)
        assert (await run_command(made, *command))[0] == 0
        (record,) = made.first.mirror.snapshot.alert_targets.values()
    assert (record.target.includes_logs, record.target.omits_logs) == (has_logs, not has_logs)


async def test_dray_doctor_exits_1_and_lists_an_open_crash_loop_problem(monkeypatch):
    """Open ports and ready nodes do not make a cluster well."""

    async def find_no_addresses(*_):
        return {}

    monkeypatch.setattr(port_probes, "find_addresses", find_no_addresses)
    task = a_task(1, a_slot(1))
    failed = replace(running(task), state=AttemptState.FAILED, reason="exit code 1")
    async with cluster() as made, made.client() as root:
        await made.register(a_node(1))
        await root.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        made.report(replace(failed, restarts=3, short_runs_s=(1.0,) * 3, next_attempt_unix_s=1.0))
        made.lead()
        assert (await run_command(made, "doctor"))[0] == 0
        async with run_in_background(made.first.alerts.run(FENCE)):
            await wait_until_stored(made, bool)
            status, out, _ = await run_command(made, "doctor")
    assert status == 1
    assert "problem  shop/web" in out


async def test_status_shows_a_failure_before_it_has_lasted_for_an_alert(monkeypatch):
    """`--check` and the list of open problems wait for that."""
    monkeypatch.setattr(tracking.ProblemTracker, "advance", lambda _, log, *__: log)
    task = a_task(1, a_slot(1))
    failed = replace(running(task), state=AttemptState.FAILED, reason="exit code 1")
    async with cluster() as made, made.client() as root:
        await made.register(a_node(1))
        await root.apply_project(project_of(a_service(replicas=1)))
        await made.assign({1: [task]})
        made.report(failed)
        made.lead()
        async with run_in_background(made.first.alerts.run(FENCE)):
            status, out, err = await run_command(made, "status", "--check")
            listed = await root.list_problems(with_diagnosis=True)
            _, explained, _ = await run_command(made, "explain", "shop/web")
            other = await root.list_problems("other", with_diagnosis=True)
    assert (status, listed.problems, listed.diagnosis.verdict) == (0, (), Verdict.FAILING)
    assert out.startswith("Not healthy: 1 problem.\nshop/web has failed and is not restarted")
    assert "--check exits with 0 for now" in err
    assert not any(word in out + explained for word in ("epoch", "slot", "round"))
    assert explained.count("exit code 1") == 1
    assert other.diagnosis.verdict is Verdict.HEALTHY


@pytest.mark.slow
async def test_an_alert_target_url_stays_secret():
    """In the store, in lists and in errors."""
    async with receiving() as receiver, cluster() as made, made.client() as root:
        assert (await root.set_alert_target(receiver.url)).target.name == "webhook"
        assert (
            b"secret-token" not in (await made.writer.get(alert_target_key("webhook"))).item.value
        )
        assert "secret-token" not in repr(await root.list_alert_targets())
        await root.test_alert_target("webhook")
        receiver.status = 302
        with pytest.raises(FailedPrecondition, match="did not accept the test: HTTP status 302"):
            await root.test_alert_target("webhook")
        with pytest.raises(AlreadyExists):
            await root.set_alert_target(receiver.url, AlertTarget("webhook"))
        for url in ("secret-token", "slak://secret-token"):
            with pytest.raises(InvalidRequest) as refusal:
                await root.set_alert_target(url)
            assert "secret-token" not in str(refusal.value)
        with pytest.raises(NotFound):
            await root.set_silence(60, project="misspelt")
        await root.remove_alert_target("webhook")
        assert not (await root.list_alert_targets()).targets


async def test_log_lines_cannot_inject_markup_into_alerts():
    """In a mail, and in a chat."""
    problem = Problem("crash-loop", "shop/web", message="it crashes")
    message = build_message(
        [replace(problem, log_lines=format_last_output([LogLine(task_id(1), line=HOSTILE)], 5))],
        "n1",
    )
    async with receiving() as receiver:
        url = f"mailto://127.0.0.1:{receiver.smtp_port}?from=dray@a.test&to=ops@a.test"
        await send_message(url, message)
        mail = receiver.mails.get_nowait()
        await send_message(receiver.url.replace("http", "mmost"), message)
        chat = (await receiver.next_accepted())["text"]
    assert mail["Subject"] == "dray: shop/web (crash-loop)"
    assert mail.get_content_type() == "text/plain"
    assert "<script>" in mail.get_content()
    assert "everyone" in chat
    for text in (chat, defuse_markup(message.text)):
        assert not [word for word in ("@everyone", "<!", ">", "](", "://", "\x1b") if word in text]


@pytest.mark.slow
@pytest.mark.parametrize(
    "url", ["mailto://a:b@tail@", "mailto://a@b.test:tail@", "http://a:b#tail@"]
)
async def test_a_target_url_with_unencoded_credentials_is_refused(url):
    """A part of it would be taken for the server's name."""
    with pytest.raises(InvalidRequest, match="write @ as %40") as refusal:
        await identify_service(f"{url}127.0.0.1?from=a@a.test&to=b@a.test", is_heartbeat=False)
    assert "tail" not in str(refusal.value)


async def test_a_target_url_with_percent_encoded_credentials_is_accepted():
    """Addresses in the path and the query need no encoding."""
    url = "mailtos://a%40b.test:c%23d@127.0.0.1/b@a.test?from=a@a.test"
    assert await identify_service(url, is_heartbeat=False) == "E-Mail"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "to", "cause"),
    [
        ("mailtos://a:secret-token@", "ops", "STARTTLS"),
        ("mailto://", "gone", "550.*no such mailbox"),
    ],
)
async def test_a_failed_mail_raises_with_the_starttls_or_smtp_error(start, to, cause):
    """Apprise's own warning is the same for a wrong password, certificate or port."""
    async with receiving() as receiver:
        url = f"{start}127.0.0.1:{receiver.smtp_port}?from=dray@a.test&to={to}@a.test"
        with pytest.raises(FailedPrecondition, match=cause):
            await send_message(url, TEST_MESSAGE)


@pytest.mark.parametrize(("count", "last"), [(8, "shop/web7: @"), (300, "more. `dray status`")])
async def test_an_alert_is_truncated_to_mattermosts_length_limit(count, last):
    """Mattermost takes 4,000 characters. Problems are listed rather than their log lines."""
    problems = [Problem("crash-loop", f"shop/web{n}", message="@x" * 200) for n in range(count)]
    message = build_message([replace(item, log_lines=("y" * 200,) * 5) for item in problems], "n1")
    async with receiving() as receiver:
        await send_message(receiver.url.replace("http", "mmost"), message)
        chat = (await receiver.next_accepted())["text"]
    assert len(chat) <= 4_000
    assert last in chat
    assert chat.endswith("lists all problems.")
    assert "@x" not in chat
