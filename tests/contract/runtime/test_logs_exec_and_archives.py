"""Every runtime carries logs, commands and archives as the interface says."""

from __future__ import annotations

import asyncio
import io
import json
import platform
import tarfile
from collections.abc import AsyncIterator
from dataclasses import replace
from hashlib import sha256

import pytest

from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import ImageOptions
from dray.node.runtime.interface import (
    HELPER_VOLUME_PATH,
    ExecRequest,
    LogChunk,
    LogQuery,
    LogStream,
    PullResult,
    Runtime,
    VolumeRequest,
)
from dray.node.runtime.project_images import ProjectImages
from dray.node.volumes.inventory.layers import find_layer_databases
from dray.views import ImageLookup
from tests.contract.runtime import rig as rigs
from tests.contract.runtime.rig import ERR, OUT, Rig, created, ended, running
from tests.support.deadlines import HANG_TIMEOUT_S

MEGABYTE = 1_000_000


async def _lines(runtime: Runtime, container_id: str, query: LogQuery) -> list[LogChunk]:
    async with asyncio.timeout(HANG_TIMEOUT_S), runtime.logs(container_id, query) as lines:
        return [line async for line in lines]


async def test_log_lines_come_in_order_with_increasing_timestamps(rig: Rig) -> None:
    """Every line comes once, without its newline, in order."""
    async with rig.runtime() as runtime:
        container_id = (await ended(runtime, rig.request(rigs.PRINTS))).container_id
        lines = await _lines(runtime, container_id, LogQuery())
        assert [line.data for line in lines] == [b"line %d" % n for n in range(1, 6)]
        assert {line.stream for line in lines} == {OUT}
        assert not any(line.partial for line in lines)
        times = [line.unix_ns for line in lines]
        assert times == sorted(times)
        assert len(set(times)) == len(times)


async def test_tail_since_and_until_choose_lines(rig: Rig) -> None:
    """`tail` counts from the end, `since` is exclusive, `until` inclusive."""
    async with rig.runtime() as runtime:
        container_id = (await ended(runtime, rig.request(rigs.PRINTS))).container_id
        lines = await _lines(runtime, container_id, LogQuery())
        assert await _lines(runtime, container_id, LogQuery(tail_lines=2)) == lines[3:]
        assert await _lines(runtime, container_id, LogQuery(tail_lines=0)) == []
        since = LogQuery(since_unix_ns=lines[1].unix_ns)
        assert await _lines(runtime, container_id, since) == lines[2:]
        until = LogQuery(until_unix_ns=lines[1].unix_ns)
        assert await _lines(runtime, container_id, until) == lines[:2]
        resumed = LogQuery(since_unix_ns=lines[-1].unix_ns, follow=True)
        assert await _lines(runtime, container_id, resumed) == []


async def test_attach_passes_binary_stdin_and_eof_to_the_container(rig: Rig) -> None:
    """The bytes pass unchanged in both directions."""
    async with rig.runtime() as runtime:
        request = replace(rig.request(rigs.COPIES, stdin_open=True), is_attached=True)
        container_id = await created(runtime, request)
        async with runtime.attach(container_id, tty=False) as streams:
            await runtime.start(container_id)
            await streams.write(bytes(range(256)))
            await streams.close_input()
            assert b"".join([data async for _, data in streams.output()]) == bytes(range(256))


async def test_logs_distinguish_stdout_from_stderr(rig: Rig) -> None:
    """Standard output and standard error keep their names."""
    async with rig.runtime() as runtime:
        container_id = (await ended(runtime, rig.request(rigs.SPLITS))).container_id
        lines = await _lines(runtime, container_id, LogQuery())
        assert {(line.stream, line.data) for line in lines} == {(OUT, b"to out"), (ERR, b"to err")}


async def test_followed_logs_end_when_the_container_exits(rig: Rig) -> None:
    """Followed logs wait for more, and end when the container does."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request(rigs.LINGERS))
        lines = await _lines(runtime, container_id, LogQuery(follow=True))
        assert [line.data for line in lines] == [b"first"]
        found = await runtime.wait(container_id)
        assert found is not None
        assert found.exit_code == 0


async def test_closing_followed_logs_leaves_the_container_running(rig: Rig) -> None:
    """Leaving the context ends the stream while the container runs on."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request(rigs.OBEYS))
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            runtime.logs(container_id, LogQuery(follow=True)) as lines,
        ):
            assert (await anext(aiter(lines))).data == b"ready"
        found = await runtime.inspect(container_id)
        assert found is not None
        assert found.pid > 0


async def test_a_removed_or_unstarted_container_has_no_logs(rig: Rig) -> None:
    """Nothing is yielded, nothing is raised, and following does not wait for a start."""
    async with rig.runtime() as runtime:
        idle = await created(runtime, rig.request())
        for container_id in ("0" * 64, idle):
            assert await _lines(runtime, container_id, LogQuery(follow=True)) == []


async def _exec(
    runtime: Runtime, container_id: str, request: ExecRequest, *sent: bytes
) -> tuple[dict[LogStream, bytes], int]:
    """Run a command with input; return its output by stream, and its status."""
    found = {OUT: b"", ERR: b""}
    async with asyncio.timeout(HANG_TIMEOUT_S), runtime.exec(container_id, request) as session:
        for piece in sent:
            await session.write(piece)
        if request.stdin:
            await session.close_input()
        async for origin, data in session.output():
            found[origin] += data
        return found, await session.exit_code()


async def test_exec_gives_output_and_status(rig: Rig) -> None:
    """A command's two streams and its exit status arrive."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        found, status = await _exec(runtime, container_id, ExecRequest(rigs.SPLITS.command))
        assert found == {OUT: b"to out\n", ERR: b"to err\n"}
        assert status == 4


async def test_exec_takes_input_until_it_is_closed(rig: Rig) -> None:
    """What is sent comes back from `cat`, all of it, and the end of input ends it."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        pieces = [bytes([65 + n]) * 10_000 for n in range(8)]
        request = ExecRequest(rigs.COPIES.command, stdin=True)
        found, status = await _exec(runtime, container_id, request, *pieces)
        assert found == {OUT: b"".join(pieces), ERR: b""}
        assert status == 0


async def test_exec_gives_a_terminal_its_size(rig: Rig) -> None:
    """With a terminal the command sees the size that was asked for."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        command = ExecRequest(rigs.SHOWS_SIZE.command, tty=True, terminal_size=(132, 43))
        found, status = await _exec(runtime, container_id, command)
        assert (found[OUT], status) == (b"43 132\r\n", 0)


async def test_exec_of_a_missing_command_exits_126_or_127(rig: Rig) -> None:
    """A command that does not exist ends with 126 or 127 and words."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        found, status = await _exec(runtime, container_id, ExecRequest(rigs.ABSENT.command))
        assert status in (126, 127)
        assert found[OUT] + found[ERR]


async def test_exec_returns_its_exit_code_even_if_the_output_is_not_read(rig: Rig) -> None:
    """The exit status is known to one who does not read the output."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        request = ExecRequest(rigs.FAILS.command)
        async with asyncio.timeout(HANG_TIMEOUT_S), runtime.exec(container_id, request) as session:
            assert await session.exit_code() == 1


async def test_exec_requires_a_running_container(rig: Rig) -> None:
    """In a container that is gone, or does not run, no command can be run."""
    async with rig.runtime() as runtime:
        idle = await created(runtime, rig.request())
        for container_id in ("0" * 64, idle):
            with pytest.raises(NotFound):
                await _exec(runtime, container_id, ExecRequest(rigs.ENDS.command))


async def test_abandoning_an_exec_keeps_the_container_running(rig: Rig) -> None:
    """A command that waits for input is left behind without harm to its container."""
    async with rig.runtime() as runtime:
        container_id = await running(runtime, rig.request())
        request = ExecRequest(rigs.COPIES.command, stdin=True)
        async with asyncio.timeout(HANG_TIMEOUT_S), runtime.exec(container_id, request) as session:
            await session.write(b"never read")
        found = await runtime.inspect(container_id)
        assert found is not None
        assert found.exit_code is None


def _tar(name: str, content: bytes) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        entry = tarfile.TarInfo(name)
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


async def _chunks(data: bytes, size: int = 50_000) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


async def test_archives_round_trip_through_a_container(rig: Rig) -> None:
    """A file of a megabyte is unpacked in a container, also a stopped one, and read again."""
    async with rig.runtime() as runtime:
        content = bytes(n % 251 for n in range(MEGABYTE))
        container_id = await created(runtime, rig.request())
        await runtime.write_archive(container_id, "/root", _chunks(_tar("big", content)))
        pieces = []
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            runtime.read_archive(container_id, "/root/big") as chunks,
        ):
            pieces = [chunk async for chunk in chunks]
        assert max(len(piece) for piece in pieces) <= 64 * 1024
        data = b"".join(pieces)
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            member = archive.getmember("big")
            assert data[member.offset_data :][: member.size] == content


async def test_a_database_is_found_among_a_containers_changes(rig: Rig) -> None:
    """The node cannot see the layers of these engines, so it asks for changes and archives."""
    async with rig.runtime() as runtime:
        container_id = await created(runtime, rig.request())
        assert await find_layer_databases(runtime, container_id) == ()
        archive = _tar("shop", b"SQLite format 3\0" + bytes(MEGABYTE))
        await runtime.write_archive(container_id, "/root", _chunks(archive))
        [database] = await find_layer_databases(runtime, container_id)
        assert (database.path, database.engine) == ("/root/shop", "SQLite")


async def test_an_archive_read_can_be_abandoned(rig: Rig) -> None:
    """Who leaves an archive half read gets no trouble."""
    async with rig.runtime() as runtime:
        container_id = await created(runtime, rig.request())
        await runtime.write_archive(container_id, "/root", _chunks(_tar("big", b"x" * MEGABYTE)))
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            runtime.read_archive(container_id, "/root/big") as chunks,
        ):
            assert await anext(aiter(chunks))


async def test_archives_of_a_missing_container_or_path_are_not_found(rig: Rig) -> None:
    """What does not exist is not found, whether read or written."""
    async with rig.runtime() as runtime:
        here = await created(runtime, rig.request())
        data = _tar("file", b"content")
        for container_id, path, told in (
            (here, "/absent", "there is no /absent in the container"),
            ("0" * 64, "/root", "container"),
        ):
            with pytest.raises(NotFound, match=told):
                async with runtime.read_archive(container_id, path) as chunks:
                    assert [chunk async for chunk in chunks]
            with pytest.raises(NotFound):
                await runtime.write_archive(container_id, path, _chunks(data))


async def test_write_archive_refuses_to_overwrite_a_directory_with_a_file_or_vice_versa(
    rig: Rig,
) -> None:
    """The engine would remove the directory with all its files."""

    def directory(name: str) -> bytes:
        entry = tarfile.TarInfo(name)
        entry.type = tarfile.DIRTYPE
        return entry.tobuf() + bytes(1024)

    async with rig.runtime() as runtime:
        container_id = await created(runtime, rig.request())
        for data in (directory("data"), _tar("data/file", b"kept")):
            await runtime.write_archive(container_id, "/root", _chunks(data))
        for data in (_tar("data", b"new"), directory("data/file")):
            with pytest.raises(FailedPrecondition, match="cannot overwrite"):
                await runtime.write_archive(container_id, "/root", _chunks(data))
        async with runtime.read_archive(container_id, "/root/data/file") as chunks:
            assert b"kept" in b"".join([chunk async for chunk in chunks])


async def test_a_malformed_archive_is_an_invalid_request(rig: Rig) -> None:
    """Junk is the caller's mistake."""
    async with rig.runtime() as runtime:
        container_id = await created(runtime, rig.request())
        with pytest.raises(InvalidRequest):
            await runtime.write_archive(container_id, "/root", _chunks(b"junk" * 1000))


def _saved(reference: str, content: bytes) -> tuple[str, bytes]:
    """Return the id and the archive of an image with one file, as `docker save` makes it."""
    layer = _tar("file", content)
    config = json.dumps(
        {
            "architecture": platform.machine()
            .replace("x86_64", "amd64")
            .replace("aarch64", "arm64"),
            "os": "linux",
            "config": {},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256(layer).hexdigest()}"]},
        }
    ).encode()
    image_id = sha256(config).hexdigest()
    manifest = [
        {"Config": f"{image_id}.json", "RepoTags": [reference], "Layers": ["layer/layer.tar"]}
    ]
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in (
            (f"{image_id}.json", config),
            ("layer/layer.tar", layer),
            ("manifest.json", json.dumps(manifest).encode()),
        ):
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return f"sha256:{image_id}", buffer.getvalue()


async def test_an_image_is_loaded_from_an_archive(rig: Rig) -> None:
    """It is taken once; a pull then finds it, and another one of that name replaces it."""
    reference = "dray-test/loaded:1"
    async with rig.runtime() as runtime:
        for content in (b"first", b"second"):
            image_id, data = _saved(reference, content)
            await runtime.load_image(reference, image_id, _chunks(data))
            asked: list[bytes] = []

            async def unread(asked: list[bytes] = asked) -> AsyncIterator[bytes]:
                asked.append(b"")
                yield b""

            await runtime.load_image(reference, image_id, unread())
            assert not asked, "the engine has it already"
        pulled = await runtime.pull(ImageOptions(reference))
        assert isinstance(pulled, PullResult)
        assert not pulled.was_downloaded


async def test_a_tenants_loaded_image_does_not_replace_the_nodes_image_of_that_name(
    rig: Rig,
) -> None:
    """Its archive and its request both name an image that the node has."""
    lookup = ImageLookup("dray-test/bank:dray-0123456789ab")
    async with rig.runtime() as runtime:
        shop = ProjectImages(runtime, "shop")
        with pytest.raises(InvalidRequest):
            await shop.load_image(lookup.reference, "sha256:0", _chunks(b"junk" * 1000))
        ids = []
        for store, content in ((runtime, b"bank"), (shop, b"shop")):
            image_id, data = _saved(lookup.reference, content)
            await store.load_image(lookup.reference, image_id, _chunks(data))
            ids.append((await runtime.inspect_image(lookup)).image_id)
        assert ids[0] == ids[1]
        assert (await shop.inspect_image(lookup)).image_id not in ("", ids[0])


async def test_an_archive_without_the_image_is_refused(rig: Rig) -> None:
    """Junk, and another image than the one that is meant."""
    async with rig.runtime() as runtime:
        _, data = _saved("dray-test/other:1", b"content")
        for sent in (b"junk" * 1000, data):
            with pytest.raises(InvalidRequest, match="image dray-test/meant:1: "):
                await runtime.load_image("dray-test/meant:1", "sha256:0", _chunks(sent))


async def test_loading_an_empty_archive_succeeds_only_if_the_image_is_present(rig: Rig) -> None:
    """A name that tells the content is enough: another engine's id may be of another kind."""
    reference, other_id = "dray-test/asked:dray-0123456789ab", "sha256:0"
    async with rig.runtime() as runtime:
        with pytest.raises(NotFound, match="no image dray-test/asked:dray-0123456789ab"):
            await runtime.load_image(reference, other_id, _chunks(b""))
        _, data = _saved(reference, b"content")
        await runtime.load_image(reference, other_id, _chunks(data))
        await runtime.load_image(reference, other_id, _chunks(b""))


async def test_open_volume_reads_and_writes_files_without_a_running_container(rig: Rig) -> None:
    """Nothing runs for it, and nothing is left that would keep the volume from being removed."""
    async with rig.runtime() as runtime:
        name = rig.name()
        with pytest.raises(NotFound):
            async with runtime.open_volume(name):
                pass
        assert await runtime.ensure_volume(VolumeRequest(name)) is None
        async with runtime.open_volume(name) as container_id:
            await runtime.write_archive(
                container_id, HELPER_VOLUME_PATH, _chunks(_tar("word", b"kept"))
            )
        async with runtime.open_volume(name) as container_id:
            path = f"{HELPER_VOLUME_PATH}/word"
            async with runtime.read_archive(container_id, path) as chunks:
                data = b"".join([chunk async for chunk in chunks])
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            assert archive.getmember("word").size == len("kept")
        assert await runtime.remove_volume(name) is None
