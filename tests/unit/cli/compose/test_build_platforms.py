"""An image is built for its nodes, and its tasks stay off nodes of other platforms."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest

from dray.compose import Build, Loaded
from dray.deploy.images import building
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.images.platforms import find_targets
from dray.deploy.options import DeployOptions
from dray.errors import FailedPrecondition
from dray.model import (
    ConstraintOp,
    ContainerSpec,
    ImageOptions,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    Platform,
    ProjectSpec,
    SlotKey,
)
from dray.views import Node, SlotState, Task
from tests.support.builders import a_node, a_service, an_info

AMD, ARM = "linux/amd64", "linux/arm64"
WEB = a_service(image="web")


class Laptop:
    """An arm64 computer, and the project that it has deployed."""

    def __init__(self):
        """Start without images."""
        self.images, self.built, self.warnings, self.tasks = {}, [], [], []
        self.err, self.warn = io.StringIO(), self.warnings.append
        self.deployed, self.has_emulator = None, True

    def build(self, call, *_):
        """Build as Docker does."""
        words = call.command
        platform = words[words.index("--platform") + 1] if "--platform" in words else ARM
        if platform != ARM and not self.has_emulator:
            raise FailedPrecondition("building failed")
        self.built.append(platform)
        self.add_image(platform, call.image)

    def add_image(self, platform, name="web"):
        """Have an image."""
        image_id = platform[-5:].encode().hex() * 2
        self.images[name] = LocalImage(image_id, platforms=tuple(platform.split(",")))

    def add_task(self, node, **fields):
        """Have a running task of web."""
        slot = SlotKey("shop", "web", 1)
        self.tasks.append(Task(slot, SlotState.RUNNING, node_name=node, **fields))

    def up(self, *platforms, service=WEB, builds=None, default="", **options):
        """Deploy to nodes of these platforms (None: unknown); return those that web may use."""
        nodes = [
            Node(
                a_node(n),
                NodeCondition.READY,
                info=name and replace(an_info(n), platform=Platform(*name.split("/"))),
            )
            for n, name in enumerate(platforms, 1)
        ]
        project = ProjectSpec("shop", (service,))
        image = service.task.container.image
        config = {"services": {"web": {"platform": image.platform}, "base": {}}}
        builds = builds or (Build("web", image.reference, {}),)
        loaded = Loaded(project, config, builds, default_platform=default)
        targets = find_targets(project, self.deployed, nodes, self.tasks)
        loaded, _ = building.build_images(
            DeployOptions(**options), self, loaded, {}, self.deployed, targets=targets
        )
        self.deployed = loaded.project
        return loaded.project.services[0].placement.platforms


@pytest.fixture
def laptop(monkeypatch):
    """Replace the engine."""
    host = Laptop()
    monkeypatch.setattr(building, "build_image", host.build)
    monkeypatch.setattr(building, "inspect_local_images", lambda _: dict(host.images))
    monkeypatch.setattr(building, "fetch_engine_platform", lambda: ARM)
    for name in ("has_docker_command", "tag_image", "push_image"):
        monkeypatch.setattr(building, name, lambda *_: True)
    return host


def test_a_local_image_of_another_platform_is_rebuilt_once_or_refused(laptop):
    """`docker compose up` leaves such an image."""
    laptop.add_image(ARM)
    with pytest.raises(FailedPrecondition, match="nodes that can run it are linux/amd64"):
        laptop.up(AMD, no_build=True)
    laptop.up(AMD, dry_run=True)
    assert laptop.up(AMD) == laptop.up(AMD) == (AMD,)
    assert laptop.built == [AMD]


def test_a_mixed_cluster_gets_its_commonest_platform_until_a_constraint_changes_it(laptop):
    """Only a constraint changes it, not a new or a silent node."""
    assert laptop.up(AMD, AMD, ARM) == (AMD,)
    assert "does not run on the nodes with linux/arm64" in laptop.warnings[0]
    assert laptop.up(AMD, ARM, ARM, build=True) == laptop.up(None, ARM) == (AMD,)
    only = Placement((PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n3"),))
    assert laptop.up(AMD, AMD, ARM, service=replace(WEB, placement=only)) == (ARM,)


def test_an_explicit_platform_overrides_the_default(laptop):
    """`platform` overrides the variable, which `build.platforms` must include."""
    assert laptop.up(AMD, AMD, ARM, default=ARM) == (ARM,)
    laptop.up(
        AMD, ARM, default=ARM, service=a_service(container=ContainerSpec(ImageOptions("web", AMD)))
    )
    both = (Build("web", "web", {"platforms": [AMD, ARM]}),)
    assert laptop.up(AMD, ARM, builds=both) == (AMD, ARM)
    assert laptop.built == [ARM, AMD, f"{AMD},{ARM}"]
    with pytest.raises(FailedPrecondition, match="lacks linux/s390x"):
        laptop.up(AMD, builds=both, default="linux/s390x")


def test_an_image_platform_that_the_volumes_node_cannot_run_is_refused(laptop):
    """The other node cannot run the service."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    service = a_service(container=ContainerSpec(ImageOptions("web"), mounts=mounts))
    laptop.add_task("n1")
    with pytest.raises(FailedPrecondition, match="nothing was changed"):
        laptop.up(AMD, ARM, service=service, default=ARM)


@pytest.mark.parametrize(("node", "crashes"), [(ARM, False), (AMD, False), (AMD, True)])
def test_a_service_without_stored_platforms_changes_only_if_it_crash_loops(laptop, node, crashes):
    """Earlier releases stored no platforms, and a node may have an emulator."""
    laptop.up(ARM)
    old = replace(laptop.deployed.services[0], placement=Placement())
    laptop.deployed = ProjectSpec("shop", (old,))
    laptop.add_task("n1", is_crash_looping=crashes)
    laptop.up(node)
    assert (laptop.deployed.services != (old,)) == crashes


def test_a_base_image_is_built_for_its_dependents_platform(laptop):
    """It is not deployed itself."""
    top = Build("web", "web", {"additional_contexts": {"base": "service:base"}})
    laptop.up(AMD, builds=(Build("base", "base", {}), top))
    assert laptop.built == [AMD, AMD]


def test_a_pulled_image_is_neither_rebuilt_nor_limited_to_its_local_platform(laptop):
    """That may have it for more platforms."""
    laptop.images["r.test/web"] = LocalImage("sha256:1", "sha256:2", platforms=(ARM,))
    assert laptop.up(AMD, service=a_service(image="r.test/web")) == ()
    assert not laptop.built


def test_a_failed_cross_build_suggests_building_over_ssh(laptop):
    """That needs no emulator."""
    laptop.has_emulator = False
    with pytest.raises(FailedPrecondition) as raised:
        laptop.up(AMD)
    assert "DOCKER_HOST=ssh://" in raised.value.hint
