"""What counts as a confirmed image, and which failures end an update."""

import asyncio
import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock, SystemClock
from dray.errors import NotFound, PermissionDenied, ResourceExhausted, Unavailable
from dray.image_archive import compute_chain_ids
from dray.images import spare_image_name
from dray.model import ImagePin, Mount, MountKind
from dray.scheduler.leader.node_checks import (
    CHECK_TTL_S,
    LATE_RESPONSE_S,
    PROGRESS_INTERVAL_S,
    NodeChecks,
)
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.nodes.starts import prepare_start
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    ImageProgress,
    ResponseCheck,
    ResponseNeed,
)
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.transfers import Transfers
from dray.views import DirectoryReport, ImageInfo
from tests.contract.client.rig import FakeRelay, ready
from tests.support.builders import (
    a_container,
    a_key,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    node_id,
)

BUILT = "shop-web:dray-0123456789ab"
PINNED = "web:3"
NAMED = {"image": "web:2"}
NOT_IN_REGISTRY = [NotFound("no tag", context=NAMED)]
HAS, LACKS, SILENT = [ImageInfo(image_id="sha256:1")], [ImageInfo()], [Unavailable("no stream")]
FOREIGN = [ImageInfo(image_id="sha256:1", problem="it is linux/arm64")]


async def check(image, own, peer, transfer, fetched=HAS):
    """Return the result for n1; `own` and `peer` respond to lookups, `transfer` to the rest."""
    transfers = []

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        if request.load_image and not request.transfer:  # the question for its layers
            yield FakeRelay([NotFound("no image", context={"held_layers": "0"})], request)
        elif request.fetch_image or request.load_image:
            transfers.append("pull" if request.fetch_image else "copy")
            is_accepted = transfer is NOT_IN_REGISTRY and request.load_image
            yield FakeRelay([] if is_accepted else transfer, request)
        else:
            lookup = (fetched if transfers else own) if node == node_id(1) else peer
            names = request.inspect_images.images if request.inspect_images else ()
            if [name.reference for name in names] == [spare_image_name("shop", image)]:
                lookup = LACKS
            yield FakeRelay([b"archive"] if request.save_image else lookup, request)

    service = a_service(image=image)
    if image == PINNED:  # only then may a peer's image be copied
        service = replace(service, image_pin=ImagePin(digest="sha256:" + "1" * 64))
    nodes = [a_node(1), a_node(2)]
    state = LeaderState(ObservedState({node.node_id: ready(node) for node in nodes}))
    relays = SimpleNamespace(open=open_relay)
    environment = SimpleNamespace(
        relays=relays,
        transfers=Transfers(relays, lambda _: None, bytes, SystemClock()),
        mirror=SimpleNamespace(snapshot=a_snapshot([a_record(service)], nodes=nodes)),
        leadership=SimpleNamespace(leader_state=lambda: state),
        clock=SystemClock(),
    )
    images, need = NodeChecks(environment), ImageNeed(a_key(), 1, node_id(1))
    images.request({need}, {a_key()})
    running = asyncio.create_task(images.run())
    await images.wait_changed()
    result = images.checks[need]
    running.cancel()
    await asyncio.wait({running})
    return "final" if result.is_final else "waits" if result.failure else "confirmed", transfers


@pytest.mark.parametrize(
    ("image", "own", "peer", "transfer", "expected"),
    [
        ("web:2", HAS, LACKS, [], ("confirmed", [])),
        ("web:2", FOREIGN, LACKS, [], ("final", [])),
        ("web:2", SILENT, LACKS, [], ("waits", [])),
        ("web:2", LACKS, LACKS, [], ("confirmed", ["pull"])),
        ("web:2", LACKS, LACKS, [Unavailable("timeout", context=NAMED)], ("waits", ["pull"])),
        ("web:2", LACKS, LACKS, NOT_IN_REGISTRY, ("final", ["pull"])),
        ("web:2", LACKS, HAS, NOT_IN_REGISTRY, ("final", ["pull"])),
        (PINNED, LACKS, HAS, NOT_IN_REGISTRY, ("confirmed", ["pull", "copy"])),
        (PINNED, LACKS, HAS, [Unavailable("timeout")], ("waits", ["pull", "copy"])),
        ("web:2", LACKS, LACKS, [PermissionDenied("login", context=NAMED)], ("final", ["pull"])),
        (PINNED, LACKS, HAS, [ResourceExhausted("full", context=NAMED)], ("final", ["pull"])),
        ("web:2", LACKS, LACKS, [ResourceExhausted("too many relays")], ("waits", ["pull"])),
        (BUILT, LACKS, HAS, [], ("confirmed", ["copy"])),
        (
            BUILT,
            LACKS,
            HAS,
            [ResourceExhausted("", context={"disk_full": "1"})],
            ("final", ["copy"]),
        ),
        (BUILT, LACKS, LACKS, [], ("final", [])),
        (BUILT, LACKS, SILENT, [], ("waits", [])),
    ],
)
async def test_image_confirmation_succeeds_waits_or_fails_by_what_nodes_report(
    image, own, peer, transfer, expected
):
    """A node that could not be asked proves nothing."""
    assert await check(image, own, peer, transfer) == expected


async def test_image_check_results_do_not_expire_while_slow_nodes_are_still_being_asked():
    """An update would never proceed if the first expired before the last node was asked."""
    clock, asked = ManualClock(), []

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        asked.append(node)
        await clock.sleep(CHECK_TTL_S / 3)
        yield FakeRelay(HAS, request)

    relays = SimpleNamespace(open=open_relay)
    environment = SimpleNamespace(
        relays=relays,
        transfers=Transfers(relays, lambda _: None, bytes, clock),
        mirror=SimpleNamespace(snapshot=a_snapshot([a_record(a_service())])),
        clock=clock,
    )
    images = NodeChecks(environment)
    needs = {ResponseNeed(a_key(), 1, node_id(number), after_unix_s=1.0) for number in range(1, 81)}
    images.request(needs, {a_key()})
    running = asyncio.create_task(images.run())
    await clock.advance(LATE_RESPONSE_S / 2)
    assert not images.checks
    await clock.advance(LATE_RESPONSE_S)
    assert set(images.checks.values()) == {ResponseCheck.SILENT}
    await clock.advance(3 * CHECK_TTL_S)
    assert {
        need for need, result in images.checks.items() if result is ResponseCheck.RESPONDED
    } == needs
    assert len(asked) == len(needs)
    images.request(set(), {a_key()})
    await clock.advance(2 * CHECK_TTL_S)
    assert not images.checks
    running.cancel()
    await asyncio.wait({running})


async def test_a_pulled_image_for_another_platform_is_a_permanent_failure():
    """A registry serves an image of one platform to every node."""
    assert await check("web:2", LACKS, LACKS, [], fetched=FOREIGN) == ("final", ["pull"])


async def test_a_node_gets_only_the_layers_that_it_lacks_and_their_progress_is_published():
    """The wait is no confirmation."""
    layers, saves, release = ("sha256:a", "sha256:b", "sha256:c"), [], asyncio.Event()
    clock, loaded = ManualClock(), []

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        script = [ImageInfo(image_id="sha256:1", layers=layers)] if node == node_id(2) else LACKS
        if request.save_image:
            saves.append(request.save_image.held_chains)
            script = [bytes(2_048), release]
        elif request.load_image:
            loaded.append(request.load_image.layers.digests)
            script = [] if request.transfer else [NotFound("no", context={"held_layers": "2"})]
        yield FakeRelay(script, request)

    nodes, relays = [a_node(1), a_node(2)], SimpleNamespace(open=open_relay)
    state = LeaderState(ObservedState({node.node_id: ready(node) for node in nodes}))
    snapshot = a_snapshot([a_record(a_service(image=BUILT))], nodes=nodes)
    environment = SimpleNamespace(
        relays=relays,
        transfers=Transfers(relays, lambda _: None, bytes, clock),
        mirror=SimpleNamespace(snapshot=snapshot),
        leadership=SimpleNamespace(leader_state=lambda: state),
        clock=clock,
    )
    images, need = NodeChecks(environment), ImageNeed(a_key(), 1, node_id(1))
    images.request({need}, {a_key()})
    running = asyncio.create_task(images.run())
    await clock.advance(2 * PROGRESS_INTERVAL_S)
    assert images.checks[need] == ImageProgress(f"is receiving the image {BUILT} (2.0 KiB so far)")
    assert (saves, loaded) == ([(compute_chain_ids(layers)[1],)], [layers, layers])
    release.set()
    await clock.advance(1.0)
    assert images.checks[need] == ImageCheck()
    running.cancel()
    await asyncio.wait({running})


@pytest.mark.parametrize("is_missing", [False, True])
async def test_a_node_is_not_confirmed_without_a_read_only_directory(is_missing):
    """It has the image, and no other node could send the files."""

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        yield FakeRelay(
            [DirectoryReport(lacks_manifest=is_missing)] if request.directory else HAS, request
        )

    mount = Mount(MountKind.TMPFS, "", "/etc/web", files_digest="1" * 64)
    record = a_record(a_service(container=replace(a_container(), mounts=(mount,))))
    relays = SimpleNamespace(open=open_relay)
    environment = SimpleNamespace(
        relays=relays,
        transfers=Transfers(relays, lambda _: None, bytes, SystemClock()),
        mirror=SimpleNamespace(snapshot=a_snapshot([record])),
        leadership=SimpleNamespace(leader_state=lambda: None),
        clock=SystemClock(),
    )
    result = await prepare_start(environment, ImagePuller(environment, None), record, node_id(1))
    assert result.failure.startswith("lacks a local directory of web") == is_missing
    assert not result.is_final
