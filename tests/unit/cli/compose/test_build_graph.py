"""Builds follow their bases, and every service that names a built image runs it."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.deploy.deployment import Deployment
from dray.deploy.files import FileSelection
from dray.deploy.images import building
from dray.deploy.images.build_graph import list_base_images
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.options import DeployOptions
from dray.model import ImagePin, ProjectSpec
from tests.support.builders import a_service

OLD, NEW = "sha256:" + "1" * 64, "sha256:" + "2" * 64
SHOP = "example.com/shop"


def load(directory, services, *selected):
    """Return a project with the selected services and their builds."""
    (directory / "compose.yaml").write_text(f"name: shop\nservices: {services}\n")
    selection = FileSelection([str(directory / "compose.yaml")])
    output = SimpleNamespace(warn=print)
    return Deployment(selection, DeployOptions(selected), {}, output).select_services()


def test_a_dockerfile_names_its_bases_in_several_ways():
    """Its own stages are no images."""
    text = (
        "ARG TAG=1\r\nARG NAME\r\n"
        "from --platform=linux/amd64 \\\r\n ${NAME:-base}:$TAG AS Tools\r\n"
        "# FROM comment\nFROM tools\nCOPY --from=assets /a /a\n"
        "RUN --mount=type=bind,from=cache,target=/c true\nCOPY --from=tools /b /b\nFROM\n"
    )
    assert list(list_base_images(text, {"TAG": "2"})) == ["base:2", "assets", "cache"]


def test_a_base_is_built_first_however_it_is_spelled(tmp_path):
    """Also if only the service that builds on it is selected."""
    (tmp_path / "Dockerfile").write_text("\ufeffFROM docker.io/library/base:latest\n")
    services = "{app: {build: .}, other: {build: x}, zbase: {build: y, image: base}}"
    assert [b.service for b in load(tmp_path, services).builds] == ["zbase", "app", "other"]
    assert [b.service for b in load(tmp_path, services, "app").builds] == ["zbase", "app"]


@pytest.mark.parametrize(
    ("web_digest", "worker_digest", "is_forced", "follows"),
    [
        (None, None, False, True),
        (OLD, OLD, False, True),
        (NEW, NEW, True, False),
        (NEW, OLD, False, False),
        (NEW, OLD, True, True),
    ],
)
def test_another_spelling_follows_a_new_build_but_an_unchanged_up_replaces_nothing(
    tmp_path, monkeypatch, web_digest, worker_digest, is_forced, follows
):
    """The deployed project is as an earlier release has stored it."""
    image = LocalImage("sha256:id", NEW)
    monkeypatch.setattr(building, "inspect_local_images", lambda _: {SHOP: image})
    for name in ("has_docker_command", "run_builds"):
        monkeypatch.setattr(building, name, lambda *_: True)
    services = f"{{web: {{build: ., image: {SHOP}}}, worker: {{image: '{SHOP}:latest'}}}}"
    worker = replace(a_service("worker", image=f"{SHOP}:latest"), image_pin=ImagePin(worker_digest))
    deployed = web_digest and ProjectSpec("shop", (a_service(image=f"{SHOP}@{web_digest}"), worker))
    warnings = []
    loaded, _ = building.build_images(
        DeployOptions(build=is_forced),
        SimpleNamespace(warn=warnings.append, err=None),
        load(tmp_path, services),
        {},
        deployed,
        targets={},
    )
    reference = loaded.project.services[1].task.container.image.reference
    assert reference == (f"{SHOP}@{NEW}" if follows else f"{SHOP}:latest")
    assert bool(warnings) is (not follows and worker_digest == OLD)
