"""Builds follow their bases, and every service that names a built image runs it."""

from __future__ import annotations

from types import SimpleNamespace

from dray.compose import Build
from dray.deploy.deployment import Deployment
from dray.deploy.files import FileSelection
from dray.deploy.images.build_graph import list_base_images, replace_bases
from dray.deploy.options import DeployOptions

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


def test_a_base_is_replaced_wherever_it_means_the_image():
    """A stage of the same name, a longer name and the text of a script stay."""
    template = (
        "ARG B=base:latest\nFROM --platform=linux/amd64 \\\n {} AS first\nFROM base-2\n"
        "RUN --mount=from={},target=/base echo base\nRUN <<END\nfrom base\nEND\n"
        "FROM {} AS base\nFROM base\nCOPY --from=base /a /a\n"
    )
    options = {
        "dockerfile_inline": template.format("${B}", "base", "base"),
        "additional_contexts": {"a": "docker-image://base", "b": "/base"},
    }
    assert replace_bases(Build("web", "web", options), {"base:latest": "new:1"}).options == {
        "dockerfile_inline": template.format(*["new:1"] * 3),
        "additional_contexts": {"a": "docker-image://new:1", "b": "/base"},
    }
