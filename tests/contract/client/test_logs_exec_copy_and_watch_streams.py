"""Logs, commands, copies and watches pass between a user and a node."""

from __future__ import annotations

import asyncio
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import replace

import pytest

import dray.client.streams
from dray.addresses import HostPort
from dray.client import Client, ExecSession, SyncClient
from dray.cluster.relay_messages import MembersQuery, OpenRelay
from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    NotLeader,
    PermissionDenied,
    Unavailable,
)
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from dray.views import (
    CopyOptions,
    DnsAnswer,
    DnsQuery,
    ExecInput,
    ExecOutput,
    ExecStart,
    GossipMember,
    ImageIdentity,
    ImageLayers,
    ImageLookup,
    LogLine,
    LogLines,
    LogPosition,
    LogQuery,
    MembersAnswer,
    PortTarget,
    StorageRemoval,
    StorageRemoved,
    TaskTarget,
    VolumeTarget,
    WatchKind,
    WatchResponse,
)
from tests.contract.client.rig import (
    DEADLINE_S,
    HASTY,
    PATIENT,
    Cluster,
    cluster,
    events,
    project_of,
    running,
)
from tests.contract.client.running_tasks import WEB, two_running
from tests.support.builders import a_service, a_slot, a_task, node_id, task_id


def lines(number: int, *times: int) -> LogLines:
    """Return lines of a task, written at these times."""
    return LogLines(
        tuple(
            LogLine(task_id(number), a_slot(number), 1, time, line=f"{number}@{time}".encode())
            for time in times
        )
    )


async def texts(client: Client, query: LogQuery) -> tuple[list[str], list[str]]:
    """Return the lines and the notices of a query that ends."""
    found, notices = [], []
    async for reply in client.stream_logs(query):
        found += [line.line.decode() for line in reply.lines]
        notices += [notice.message for notice in reply.notices]
    return found, notices


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_logs_of_many_nodes_are_merged_by_time(asked: int) -> None:
    """Lines come in time order, by way of any scheduler; a lost node is a notice."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = [lines(1, 10, 30), lines(1, 50)]
        relays.scripts[node_id(2)] = [lines(2, 20), Unavailable("it broke")]
        found, notices = await texts(client, LogQuery("shop", ("web",)))
        assert found == ["1@10", "2@20", "1@30", "1@50"]
        assert notices == ["lines from node n2 are missing: it broke"]
        with pytest.raises(DrayError, match="no project"):
            await texts(client, LogQuery("no"))
        with pytest.raises(InvalidRequest, match="one service"):
            await texts(client, LogQuery("shop", slots=(1,)))


async def test_logs_of_a_slot_or_project_without_tasks_give_a_no_tasks_notice() -> None:
    """No lines without a word would look like a quiet service."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [], node_id(2): []}
        found, [notice] = await texts(client, LogQuery("shop", ("web",), (9,)))
        assert found == []
        assert notice.startswith("shop/web.9 has no tasks, so there are no lines")
        await made.assign({1: [], 2: []})
        assert (await texts(client, LogQuery("shop")))[1][0].startswith("shop has no tasks")


async def test_nodes_without_tasks_are_asked_for_archived_logs() -> None:
    """Also for a service that was removed; a node that does not respond is named."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        await made.assign({1: [], 2: []})
        await client.apply_project(project_of(a_service("db")), remove_absent_services=True)
        relays.scripts = {node_id(1): [lines(1, 10)]}
        assert await texts(client, LogQuery("shop", ("web",))) == (
            ["1@10"],
            ["lines of replicas that ran on node n2 may be missing: the node has no stream"],
        )


async def test_previous_logs_come_from_the_last_exited_container_on_any_node() -> None:
    """A slot that has moved has ended containers on both."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        moved = LogLine(task_id(3), a_slot(1), 4, 20, line=b"moved")
        relays.scripts = {node_id(1): [lines(1, 10)], node_id(2): [LogLines((moved,))]}
        replies = client.stream_logs(LogQuery("shop", follow=True), previous=True, grep="m")
        assert [line async for reply in replies for line in reply.lines] == [moved]
        node, request = relays.opened[-1]
        assert (node, request.logs.grep) == (node_id(2), "m")
        assert request.logs.attempts == (LogPosition(task_id(3), 4),)
        relays.scripts = {node_id(1): [], node_id(2): []}
        notice = "no ended container of shop has a log"
        assert await texts(client, LogQuery("shop", previous=True)) == ([], [notice])


async def test_logs_of_a_revision_include_tasks_kept_from_earlier_revisions() -> None:
    """Scaling keeps them, an update does not. Bad filters are refused."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        await client.apply_project(project_of(a_service("web", replicas=3)))
        await client.apply_project(project_of(a_service("web", replicas=3, image="web:2")))
        for revision, kept in {1: (), 2: (1,), 3: ()}.items():
            await texts(client, LogQuery("shop", ("web",), revision=revision))
            assert relays.opened[-1][1].logs.kept_revisions == kept
        with pytest.raises(NotFound, match="no revision 4"):
            await texts(client, LogQuery("shop", ("web",), revision=4))
        with pytest.raises(InvalidRequest, match="one service"):
            await texts(client, LogQuery("shop", revision=1))
        with pytest.raises(InvalidRequest, match="cannot search"):
            await texts(client, LogQuery("shop", grep="("))


async def test_followed_logs_repeat_no_lines_when_a_node_gets_a_task() -> None:
    """Following it resumes after what it sent when it had none."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [], node_id(2): [lines(2, 20)]}
        await made.assign({2: []})
        async with asyncio.timeout(DEADLINE_S), aclosing(_followed(client)) as replies:
            await anext(replies)
            await made.assign({2: [a_task(2, a_slot(2))]})
            await anext(replies)
        once, following = (asked.logs for node, asked in relays.opened if node == node_id(2))
        assert (once.follow, following.follow) == (False, True)
        assert following.read_to == (LogPosition(task_id(2), 1, 20, 1),)


async def test_followed_logs_include_a_task_placed_later_on_another_node() -> None:
    """A task that is placed on another node while logs are followed is heard as well."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [lines(1, 10)], node_id(2): []}
        await made.assign({2: []})
        found: list[bytes] = []
        async with asyncio.timeout(DEADLINE_S), aclosing(_followed(client)) as replies:
            async for line in replies:
                found.append(line.line)
                if len(found) == 1:
                    relays.scripts[node_id(2)] = [lines(2, 20)]
                    await made.assign({2: [a_task(2, a_slot(2))]})
                if found[-1] == b"2@20":
                    break
        assert found == [b"1@10", b"2@20"]


def as_nodes_get_it(made: Cluster, query: LogQuery) -> LogQuery:
    """Return a query with since when its project is there: what is older was another one's."""
    project = made.first.mirror.snapshot.projects[query.project]
    return replace(query, kept_since_unix_s=project.created_unix_s)


async def test_followed_logs_resume_after_a_node_outage() -> None:
    """A lost node is asked again for what is left, until it answers; once its user is told."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)

        def break_once() -> Iterator[LogLines | DrayError]:
            del relays.scripts[node_id(1)]  # a retry may come before the client has read anything
            yield from (lines(1, 10, 20, 20), Unavailable("it broke"))

        relays.scripts = {node_id(1): break_once(), node_id(2): [lines(2, 20)]}
        notices: list[str] = []
        found: list[str] = []
        query = LogQuery("shop", tail=5, follow=True)
        async with asyncio.timeout(DEADLINE_S), aclosing(client.stream_logs(query)) as replies:
            async for reply in replies:
                found += [line.line.decode() for line in reply.lines]
                notices += [notice.message for notice in reply.notices]
                if notices and len(found) == 4:
                    asked = len(relays.opened)
                    while len(relays.opened) < asked + 2:
                        if len(relays.opened) > asked:  # now it opens the relay only to refuse
                            relays.scripts[node_id(1)] = [Unavailable("it is busy")]
                        await asyncio.sleep(0)
                    relays.scripts[node_id(1)] = [lines(1, 30)]
                if "1@30" in found:
                    break
        assert sorted(found) == ["1@10", "1@20", "1@20", "1@30", "2@20"]
        assert notices == ["lines from node n1 will follow later: it broke"]
        asked_again = [asked.logs for node, asked in relays.opened if node == node_id(1)][1:]
        query = as_nodes_get_it(made, query)
        rest = replace(query, tail=None, read_to=(LogPosition(task_id(1), 1, 20, 2),))
        assert asked_again[0].removed_since_unix_s > 0  # older containers are not sent again
        rest = replace(rest, removed_since_unix_s=asked_again[0].removed_since_unix_s)
        assert asked_again == [rest] * len(asked_again)


async def test_followed_logs_raise_not_leader_on_a_leader_change() -> None:
    """Clients resume after that error, but not after an internal one."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [NotLeader("another scheduler leads")]}
        with pytest.raises(NotLeader):
            async with asyncio.timeout(DEADLINE_S):
                await anext(_followed(client))


async def test_followed_logs_request_only_the_tail_from_a_node_that_connects_late() -> None:
    """Not with all that it has: after an election no node has connected yet."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        query = LogQuery("shop", tail=5, follow=True)
        async with asyncio.timeout(DEADLINE_S), aclosing(client.stream_logs(query)) as replies:
            async for reply in replies:
                if reply.notices:
                    relays.scripts = {node_id(1): [lines(1, 10)], node_id(2): [lines(2, 20)]}
                if reply.lines:
                    break
        assert {asked.logs for _, asked in relays.opened} == {as_nodes_get_it(made, query)}


async def _followed(client: Client) -> AsyncGenerator[LogLine]:
    async for reply in client.stream_logs(LogQuery("shop", follow=True)):
        for line in reply.lines:
            yield line


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_exec_relays_input_output_and_exit_code_for_the_named_replica(asked: int) -> None:
    """Input reaches the node, output and exit code the user, by way of any scheduler."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(2)] = [
            ExecOutput(started=True),
            ExecOutput(stdout=b"hello"),
            may_exit := asyncio.Event(),
            ExecOutput(exit_code=3),
        ]
        start = ExecStart(replace(WEB, slot=2), ("sh",), stdin=True)
        async with client.exec(start) as session:
            await session.send(ExecInput(stdin=b"exit 3"))
            while not relays.relays[0].inputs:
                await asyncio.sleep(0)
            may_exit.set()
            outputs = [output async for output in session.output()]
        assert outputs == [item for item in relays.scripts[node_id(2)] if item is not may_exit]
        assert relays.relays[0].inputs == [ExecInput(stdin=b"exit 3")]
        ((node, opened),) = relays.opened
        assert node == node_id(2)
        assert opened.exec == replace(start, target=TaskTarget(task_id(2)))


async def test_logs_and_exec_skip_an_unreachable_scheduler_and_fail_if_none_responds() -> None:
    """The first one named is dead: logs, commands and copies go to the next; none is an error."""
    nobody = HostPort("127.0.0.1", 1)
    async with cluster() as made:
        addresses = [nobody, made.first.address]
        async with made.client() as client:
            relays = await two_running(made, client)
        relays.scripts = {node_id(1): [lines(1, 10)], node_id(2): [lines(2, 20)]}
        async with Client(addresses, limits=PATIENT) as client:
            assert await texts(client, LogQuery("shop", ("web",))) == (["1@10", "2@20"], [])
        relays.scripts[node_id(1)] = [ExecOutput(exit_code=3)]
        async with (
            Client(addresses, limits=PATIENT) as client,
            client.exec(ExecStart(WEB, ("ls",))) as session,
        ):
            assert [output.exit_code async for output in session.output()] == [3]
    async with Client([nobody], limits=HASTY) as client:
        with pytest.raises(Unavailable, match="no scheduler responds at 127"):
            await texts(client, LogQuery("shop", ("web",)))
        with pytest.raises(Unavailable, match="no scheduler responds at 127"):
            async with client.exec(ExecStart(WEB, ("ls",))):
                pass


async def test_an_exec_that_cannot_start_raises_an_error_for_its_cause() -> None:
    """No command, no such slot, a slot that does not run, and a node's refusal."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        await client.scale_services("shop", {"web": 3})

        async def run(start: ExecStart) -> None:
            async with client.exec(start) as session:
                async for _ in session.output():
                    pass

        async def refusal(start: ExecStart) -> DrayError:
            with pytest.raises(DrayError) as caught:
                await run(start)
            return caught.value

        assert isinstance(await refusal(ExecStart(WEB)), InvalidRequest)
        assert "no task" in (await refusal(ExecStart(replace(WEB, slot=3), ("ls",)))).message
        made.observed = replace(made.observed, attempts={})
        made.lead()
        assert isinstance(await refusal(ExecStart(WEB, ("ls",))), FailedPrecondition)
        made.report(running(a_task(1)))
        made.lead()
        relays.scripts[node_id(1)] = [PermissionDenied("not here")]
        assert isinstance(await refusal(ExecStart(WEB, ("ls",))), PermissionDenied)
        made.lead_nobody()
        assert isinstance(await refusal(ExecStart(WEB, ("ls",))), NotLeader)


async def test_an_exec_in_a_stopped_service_says_how_to_start_it() -> None:
    """Compose also names the state."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        await client.scale_services("shop", {"web": 0})
        await made.assign({1: [], 2: []})
        async with client.exec(ExecStart(WEB, ("ls",))) as session:
            with pytest.raises(NotFound, match="shop/web is stopped") as caught:
                await anext(session.output())
        assert "dray start shop/web" in caught.value.hint


async def pieces(*archive: bytes) -> AsyncIterator[bytes]:
    """Yield pieces of an archive."""
    for piece in archive:
        yield piece


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_copy_to_and_from_a_task_relay_the_archive_and_the_nodes_errors(asked: int) -> None:
    """Pieces arrive whole and in order; large ones are cut to what the contract allows."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = []
        archive = b"x" * (tarfile.BLOCKSIZE * 300)
        options = CopyOptions(WEB, "/data")
        reply = await client.copy_to_task(options, pieces(archive, b"end"))
        assert reply.copied_bytes == len(archive) + 3
        assert b"".join(each for each in relays.relays[0].inputs if isinstance(each, bytes)) == (
            archive + b"end"
        )
        assert relays.relays[0].is_input_ended.is_set()
        relays.scripts[node_id(1)] = [b"one", b"two"]
        assert [piece async for piece in client.copy_from_task(options)] == [b"one", b"two"]
        (_, into), (_, out_of) = relays.opened
        assert into.copy_to == out_of.copy_from == replace(options, target=TaskTarget(task_id(1)))
        for both in (VolumeTarget("n1", "data"), VolumeTarget("n1", "data", "bank")):
            with pytest.raises(InvalidRequest, match="a container or a volume"):
                await client.copy_to_task(replace(options, volume=both), pieces(b"x"))
        elsewhere = replace(options, target=TaskTarget(task_id(1), "bank"))
        with pytest.raises(NotFound, match="no task"):
            await client.copy_to_task(elsewhere, pieces(b"x"))
        emptied = VolumeTarget("n1", "data", "shop", is_emptied=True)
        reply = await client.copy_to_task(
            CopyOptions(TaskTarget(), "/", volume=emptied), pieces(b"x")
        )
        assert reply.copied_bytes == 1
        with pytest.raises(InvalidRequest, match="absolute"):
            await client.copy_to_task(CopyOptions(WEB, "data"), pieces(b"x"))
        relays.scripts[node_id(1)] = [NotFound("there is no /data in the container")]
        with pytest.raises(NotFound, match="no /data"):
            await client.copy_to_task(options, pieces(b"x"))
        relays.scripts[node_id(1)] = [b"one", Unavailable("it broke")]
        with pytest.raises(Unavailable, match="it broke"):
            _ = [piece async for piece in client.copy_from_task(options)]


async def test_only_removing_the_current_copy_unpins_a_volume() -> None:
    """An old copy that is removed after a move says nothing of the one in use."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = [StorageRemoved("data")]
        stored = volume_key("shop", "data")
        for used_on, is_pinned in ((2, True), (1, False)):
            pin = VolumePin("shop", "data", node_id(used_on), is_made=True)
            await made.write(Put(stored, encode(pin)))
            removal = StorageRemoval(volumes=("data",))
            assert [each.problem async for each in client.remove_storage("n1", removal)] == [""]
            assert ((await made.writer.get(stored)).item is not None) is is_pinned
        await made.write(Put(stored, encode(pin)))
        relays.scripts[node_id(1)] = [Unavailable("it takes too long")]
        with pytest.raises(Unavailable):
            [each async for each in client.remove_storage("n1", removal)]
        item = (await made.writer.get(stored)).item
        assert item is not None
        assert decode_as(item, VolumePin) == replace(pin, is_made=False)


async def test_removing_a_volume_unpins_it_despite_a_concurrent_pin_write(monkeypatch) -> None:
    """The planner marks a pin as made while its node still reports the volume."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = [StorageRemoved("data")]
        stored, store = volume_key("shop", "data"), made.stores[0]
        pin = VolumePin("shop", "data", node_id(1))
        await made.write(Put(stored, encode(pin)))
        rivals, commit = [Put(stored, encode(replace(pin, is_made=True)))], store.commit

        async def commit_after_rival(txn):
            if rivals and any(compare.key == stored for compare in txn.compares):
                await made.write(rivals.pop())
            return await commit(txn)

        monkeypatch.setattr(store, "commit", commit_after_rival)
        removal = StorageRemoval(volumes=("data",))
        assert [result.problem async for result in client.remove_storage("n1", removal)] == [""]
        assert not rivals
        assert (await made.writer.get(stored)).item is None


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_load_image_relays_the_archive_to_the_named_node_and_returns_its_errors(
    asked: int,
) -> None:
    """The node gets the archive as it is; what it refuses is told."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(2)] = []
        image = ImageIdentity("shop-web:dray-0123456789ab", "sha256:0")
        reply = await client.load_image("n2", image, pieces(b"one", b"two"))
        assert reply.copied_bytes == 6
        assert relays.opened[0] == (node_id(2), OpenRelay(load_image=image))
        assert relays.relays[0].inputs == [b"one", b"two"]
        with pytest.raises(NotFound, match="n7"):
            await client.load_image("n7", image, pieces(b"x"))
        with pytest.raises(InvalidRequest, match="reference and an id"):
            await client.load_image("n2", replace(image, image_id=""), pieces(b"x"))
        relays.scripts[node_id(2)] = [InvalidRequest("this is no image")]
        with pytest.raises(InvalidRequest, match="no image"):
            await client.load_image("n2", image, pieces(b"x"))


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_an_image_is_copied_from_another_node(asked: int) -> None:
    """Without the held layers; the copy of a source that fails is not ended as complete."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        digests = ("sha256:" + "1" * 64, "sha256:" + "2" * 64)
        image = ImageIdentity("shop-web:dray-0123456789ab", "sha256:0", ImageLayers(digests))
        relays.scripts = {node_id(1): [b"one", b"two"], node_id(2): []}
        reply = await client.load_image("n2", image, pieces(), source_node="n1", held_layers=1)
        assert reply.copied_bytes == 6
        lookup = ImageLookup(image.reference, held_chains=digests[:1])
        assert (relays.opened[1][0], relays.opened[1][1].save_image) == (node_id(1), lookup)
        assert reply.source_node == "n1"
        relays.scripts[node_id(1)] = [b"one", Unavailable("lost")]
        with pytest.raises(Unavailable, match="interrupted"):
            await client.load_image("n2", image, pieces(), source_node="n1")
        assert not relays.relays[2].is_input_ended.is_set()
        for invalid in (
            replace(image, layers=None),
            replace(image, reference="shop-web:1"),
            replace(image, layers=ImageLayers(("1",))),
            replace(image, layers=ImageLayers(digests, ("web:1",) * 101)),
        ):
            with pytest.raises(InvalidRequest, match="sent by layer"):
                await client.load_image("n2", invalid, pieces(), source_node="n1")


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_an_upload_stops_as_soon_as_the_node_refuses_it(asked: int) -> None:
    """Why a node does not take it is told at once, however much there is."""
    sent = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal sent
        while True:
            sent += 1
            yield b"x" * 50_000

    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        image = ImageIdentity("shop-web:dray-0123456789ab", "sha256:0")
        for error in (NotFound("there is no such folder"), InvalidRequest("this is no image")):
            relays.scripts[node_id(2)] = [error]
            with pytest.raises(type(error), match=str(error)):
                await client.load_image("n2", image, endless())
        with pytest.raises(NotFound, match="n7"):
            await client.load_image("n7", image, endless())
    assert sent


async def test_gossip_member_and_dns_queries_are_relayed_to_a_node() -> None:
    """What one node sees of gossip and answers in DNS is passed on."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        relays = await two_running(made, client)
        members = [GossipMember(node_id(2), "n2"), GossipMember(node_id(1), "n1")]
        relays.scripts[node_id(1)] = [MembersAnswer((each,)) for each in members]
        reply = await client.list_members("n1")
        assert [member.name for member in reply.members] == ["n1", "n2"]
        answer = DnsAnswer("web.shop.dray.internal.", "NOERROR", ("10.224.0.1",))
        relays.scripts[node_id(1)] = [answer]
        explained = await client.explain_dns(DnsQuery("web.shop"))
        assert (explained.node, explained.answer) == ("n1", answer)
        assert relays.opened[0][1].members == MembersQuery()
        with pytest.raises(InvalidRequest):
            await client.explain_dns(DnsQuery(""))
        async with made.client_without_backoff() as retrying:
            with pytest.raises(Unavailable):
                await retrying.list_members("n2")


async def until_complete(replies: AsyncIterator[WatchResponse]) -> list[WatchResponse]:
    """Return the replies of a watch up to the one that says that all was sent."""
    found = []
    async for reply in replies:
        found.append(reply)
        if reply.is_complete:
            return found
    raise AssertionError("the watch ended")


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_a_watch_sends_current_state_then_every_change(asked: int) -> None:
    """All objects come first, then each that changes, then the end of one that goes."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        await two_running(made, client)
        kinds = [WatchKind.TASK, WatchKind.SERVICE, WatchKind.NODE]
        async with asyncio.timeout(DEADLINE_S), aclosing(client.watch(kinds)) as replies:
            first = [change for reply in await until_complete(replies) for change in reply.changes]
            assert len([each for each in first if each.task]) == 2
            assert len([each for each in first if each.node]) == 2
            await client.scale_services("shop", {"web": 1})
            await made.assign({2: []})
            gone = None
            async for reply in replies:
                gone = next((each for each in reply.changes if each.is_deleted), None)
                if gone is not None:
                    break
            assert gone is not None
            assert gone.task is not None
            assert gone.task.slot == a_slot(2)


async def test_a_watch_resumes_under_a_new_leader() -> None:
    """It resumes by itself; what was missed meanwhile makes the client forget what it knew."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        async with asyncio.timeout(DEADLINE_S):
            replies = client.watch([WatchKind.TASK])
            await until_complete(replies)
            made.lead_nobody()
            again = await until_complete(replies)
            assert not any(reply.is_reset for reply in again), "nothing was written"
            assert not again[-1].header.is_observed
            made.lead()
            await made.assign({1: []})
            third = await until_complete(replies)
            assert any(reply.is_reset for reply in third)
            assert third[-1].header.is_observed
            await replies.aclose()


async def test_a_watch_started_without_a_leader_moves_to_the_new_leader() -> None:
    """Else it would never tell what nodes report: `dray up` would wait for what runs already."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await two_running(made, client)
        made.lead_nobody()
        async with asyncio.timeout(DEADLINE_S), aclosing(client.watch([WatchKind.TASK])) as replies:
            first = await until_complete(replies)
            assert not first[-1].header.is_observed
            made.lead()
            await made.write(events())  # the leader's key, and the like
            again = await until_complete(replies)
            assert again[-1].header.is_observed


async def test_a_patient_watch_keeps_retrying_an_unreachable_cluster_and_others_fail(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`dray up` says after its own timeout that what was applied goes on."""
    monkeypatch.setattr(dray.client.streams, "_FAILURES_MAX", 1)
    async with cluster(1, leads=False) as made:
        gone = made.first.address
    async with Client([gone], limits=HASTY) as client:
        with pytest.raises(Unavailable):
            await until_complete(client.watch([WatchKind.TASK]))
        patient = client.watch([WatchKind.TASK], is_patient=True)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await until_complete(patient)


async def test_the_synchronous_client_supports_calls_and_streams() -> None:
    """Calls, lists, streams and commands work without an event loop of one's own."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(1)] = [ExecOutput(stdout=b"hi"), ExecOutput(exit_code=0)]
        address = made.first.address

        def use() -> list[ExecOutput]:
            with SyncClient([address], limits=PATIENT) as plain:
                assert len(plain.list_tasks("shop").tasks) == 2
                plain.scale_services("shop", {"web": 1})
                with pytest.raises(DrayError, match="no project"):
                    plain.get_project("no")
                watch = plain.watch([WatchKind.PROJECT])
                assert next(watch).changes
                watch.close()  # type: ignore[attr-defined]
                with plain.exec(ExecStart(WEB, ("ls",))) as session:
                    return list(session.output())

        assert await asyncio.to_thread(use) == relays.scripts[node_id(1)]


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_port_forward_relays_data_both_ways_and_reports_the_nodes_errors(asked: int) -> None:
    """To the node that runs the slot; the end of what the user sends is no end of the answer."""

    async def request() -> AsyncIterator[bytes]:
        yield b"GET / "
        yield b"HTTP/1.0"

    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        relays = await two_running(made, client)
        relays.scripts[node_id(2)] = [b"", b"200 ", b"OK"]
        place = PortTarget(replace(WEB, slot=2), 80)
        received = [piece async for piece in client.forward_port(place, request())]
        assert received == [b"200 ", b"OK"]
        assert relays.opened == [
            (node_id(2), OpenRelay(connect=PortTarget(TaskTarget(task_id(2)), 80)))
        ]
        assert relays.relays[0].inputs == [b"GET / ", b"HTTP/1.0"]
        relays.scripts[node_id(2)] = [FailedPrecondition("nothing listens there")]
        with pytest.raises(FailedPrecondition, match="nothing listens"):
            [piece async for piece in client.forward_port(place, request())]
        with pytest.raises(InvalidRequest, match="from 1 to 65535"):
            [piece async for piece in client.forward_port(PortTarget(WEB, 0), request())]


@pytest.mark.parametrize("asked", [0, 1])
async def test_writing_stdin_does_not_mask_the_error_of_a_refused_exec(asked: int) -> None:
    """In gRPC, a write that crosses the end of a call replaces its status with INTERNAL."""

    async def write_forever(session: ExecSession) -> None:
        while True:
            await session.send(ExecInput(stdin=b"x"))

    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        for _ in range(10):
            async with client.exec(ExecStart(WEB, ("ls",), stdin=True)) as session:
                errors = await asyncio.gather(
                    write_forever(session), anext(session.output()), return_exceptions=True
                )
            assert [type(error) for error in errors] == [NotFound, NotFound]
