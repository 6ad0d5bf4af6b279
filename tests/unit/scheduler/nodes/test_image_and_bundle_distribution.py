"""The leader spreads an object as a tree, and replaces the sources that fail."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.transfers import BROKEN_PATH_KEY
from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.daemon.log import get_logger
from dray.errors import InvalidRequest, NotFound, ResourceExhausted, Unavailable
from dray.scheduler.features.upgrades.spread import BundleSpread
from dray.scheduler.nodes.copies import FAILURES_MAX, CopyOrder, create_copier
from dray.scheduler.nodes.core.copy_tree import FANOUT, SLOW_WINDOW_S
from dray.scheduler.nodes.images import copy_service_image
from dray.scheduler.state.image_traffic import SENT_IMAGES_MAX, SENT_IMAGES_WITH_SLOW_MAX
from dray.scheduler.state.transfers import Transfers
from dray.views import ImageIdentity, ImageLookup
from tests.contract.client.rig import FakeRelay
from tests.support.image_archives import stream

SAVE = OpenRelay(save_image=ImageLookup("web:1"))
LOAD = OpenRelay(load_image=ImageIdentity("web:1", ""))
DATA = [b"one", b"two"]


class Nodes:
    """Nodes that send what they have received, unless a script says otherwise.

    Attributes:
        sends: By node: what it sends, raises and waits for.
        refusals: By node: the error for each archive that it takes.
        asked: The source and the target of each attempt.
    """

    def __init__(self, sends, refusals=None, zones=None):
        self.sends, self.refusals, self.asked = sends, refusals or {}, []
        self.clock = clock = ManualClock()
        records = {node: SimpleNamespace(zone=zone) for node, zone in (zones or {}).items()}
        self.environment = SimpleNamespace(
            relays=self,
            transfers=Transfers(self, lambda _: None, bytes, clock),
            mirror=SimpleNamespace(snapshot=SimpleNamespace(nodes=records)),
            clock=clock,
            log=get_logger("test"),
        )
        self.copier = create_copier(self.environment)

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Respond as a source or as a target."""
        if request.save_image or request.send_bundle:
            self.asked.append((node, request.transfer.target_node_id))
            yield FakeRelay(self.sends.get(node, [NotFound("no")]), SAVE)
            return
        refusals = self.refusals.get(node)
        relay = FakeRelay([b"", refusals.pop(0)] if refusals else [], LOAD)
        yield relay
        self.sends[node] = relay.inputs

    async def copy(self, target, *sources, **options):
        """Return the source that succeeded."""
        order = CopyOrder("web", (target, LOAD), [(node, SAVE) for node in sources], [SAVE])
        return (await self.copier.copy(replace(order, **options))).source


async def test_copies_form_a_tree_in_each_zone():
    """All are asked for with the same source."""
    zones = {f"n{number}": "ab"[number % 2] for number in range(16)}
    nodes = Nodes({"n0": DATA}, zones=zones)
    await asyncio.gather(*(nodes.copy(node, "n0") for node in list(zones)[1:]))
    assert nodes.sends == dict.fromkeys(zones, DATA)
    assert max(Counter(source for source, _ in nodes.asked).values()) == FANOUT
    assert sum(zones[source] != zones[target] for source, target in nodes.asked) == 1


@pytest.mark.parametrize("script", [[NotFound("no")], [b"one", Unavailable("lost")]])
async def test_a_failed_source_is_replaced_and_then_avoided(script):
    """The target never gets parts of two archives."""
    nodes = Nodes({"n1": script, "n2": DATA})
    assert await nodes.copy("n3", "n1", "n2") == "n2"
    await nodes.copy("n4", "n1", "n2")
    assert (nodes.sends["n3"], [source for source, _ in nodes.asked].count("n1")) == (DATA, 1)


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_source_sends_few_images_at_a_time(has_begun):
    """All parts of the leader count together. Slow targets take further slots, but not all."""
    release = asyncio.Event()
    nodes = Nodes({"n0": [b"one"] * has_begun + [release, b"two"]})
    orders = (CopyOrder(f"image {n}", (f"n{n}", LOAD), [("n0", SAVE)]) for n in range(1, 10))
    copying = asyncio.gather(*(create_copier(nodes.environment).copy(order) for order in orders))
    await nodes.clock.advance(1.0)
    assert len(nodes.asked) == SENT_IMAGES_MAX
    for _ in range(3):
        await nodes.clock.advance(SLOW_WINDOW_S)
        with nodes.environment.transfers.images.track_export("other", "", bool):  # wakes them
            pass
        await nodes.clock.advance(1.0)
    assert len(nodes.asked) == (SENT_IMAGES_WITH_SLOW_MAX if has_begun else SENT_IMAGES_MAX)
    release.set()
    assert len(await copying) == 9


async def test_a_slow_source_is_replaced():
    """It has sent something, and another node has the image."""
    nodes = Nodes({"n1": [b"one", asyncio.Event()], "n2": DATA})
    for node in ("n1", "n2"):
        nodes.copier.add_holder("web", node)
    copying = asyncio.create_task(nodes.copy("n3", "n1"))
    while not copying.done():
        await nodes.clock.advance(SLOW_WINDOW_S)
    assert (copying.result(), nodes.asked[0], nodes.sends["n3"]) == ("n2", ("n1", "n3"), DATA)


async def test_a_copy_raises_not_found_if_no_source_has_it_but_unavailable_if_they_fail():
    """A node that failed may have it; the attempts are limited."""
    nodes = Nodes({f"down{number}": [Unavailable("gone")] for number in range(9)})
    with pytest.raises(NotFound):
        await nodes.copy("n0", *(f"n{number}" for number in range(1, 9)))
    nodes.asked.clear()
    with pytest.raises(Unavailable, match="gone"):
        await nodes.copy("n0", *nodes.sends)
    assert len(nodes.asked) == FAILURES_MAX


@pytest.mark.parametrize(
    ("refusal", "is_partial", "sources"),
    [
        (ResourceExhausted("the disk is full"), False, ["n1"]),
        (InvalidRequest("it lacks a layer"), True, ["n1"]),
        (InvalidRequest("a layer has another digest"), False, ["n1", "n2"]),
        (Unavailable("broken", context={BROKEN_PATH_KEY: "1"}), False, ["n1", "n1"]),
    ],
)
async def test_a_copy_refused_by_its_target_tries_another_source_only_if_that_can_help(
    refusal, is_partial, sources
):
    """A node that has not confirmed its copy serves no other."""
    nodes = Nodes({"n1": DATA, "n2": DATA}, {"n3": [refusal]})
    is_final = len(sources) == 1
    with pytest.raises(type(refusal)) if is_final else contextlib.nullcontext():
        await nodes.copy("n3", "n1", "n2", is_partial=is_partial)
    assert [source for source, _ in nodes.asked] == sources
    assert (await nodes.copy("n4", "n1") == "n3") is not is_final


async def test_a_cancelled_copy_frees_its_source():
    """As when `dray up` is interrupted."""
    nodes = Nodes({"n0": [asyncio.Event()]})
    copies = [asyncio.create_task(nodes.copy(f"n{number}", "n0")) for number in range(1, 5)]
    while len(nodes.asked) < FANOUT:
        await asyncio.sleep(0)
    nodes.sends["n0"] = DATA
    for copy in copies[:FANOUT]:
        copy.cancel()
    await asyncio.wait(copies)
    assert copies[-1].result() == "n0"


async def test_an_image_requested_by_id_is_not_copied_from_a_name_match():
    """Another project has copied an image of that name, which may be private."""
    nodes = Nodes({"n1": DATA})
    await copy_service_image(nodes.copier, ("n2", LOAD), [("n1", ImageLookup("web:1"))])
    with pytest.raises(NotFound):
        await copy_service_image(nodes.copier, ("n3", LOAD), [("n9", ImageLookup("web:1", "id"))])
    await copy_service_image(nodes.copier, ("n3", LOAD), [("n9", ImageLookup("web:1"))])
    assert nodes.asked == [("n1", "n2"), ("n9", "n3"), ("n2", "n3")]


async def test_a_node_gets_its_staging_order_after_its_copy_completes():
    """The leader sends few; a node that refuses its copy gets its order all the same."""
    order, reads = UpgradeOrder("1", UpgradeStep.STAGE, "0.2.0", "0" * 64, 6), []
    nodes = Nodes({}, {"n0": [ResourceExhausted("full")]})
    store = SimpleNamespace(
        has=lambda _: asyncio.sleep(0, True), read=lambda _: reads.append(1) or stream(b"bundle")
    )
    spread = BundleSpread(nodes.environment, store)
    orders = {f"n{number}": order for number in range(16)}
    switch = {"n99": replace(order, step=UpgradeStep.SWITCH)}
    assert await spread.release(orders | switch) == switch
    while (released := await spread.release(orders)) != orders:
        assert released.keys() - {"n0"} <= nodes.sends.keys()
        await asyncio.sleep(0)
    assert [b"".join(nodes.sends[node]) for node in list(orders)[1:]] == [b"bundle"] * 15
    assert len(reads) == FANOUT + 1
    await spread.release({})
