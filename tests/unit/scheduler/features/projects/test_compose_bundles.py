"""A bundle is loaded from its own files only, and never changes where a service's data is."""

from __future__ import annotations

import pytest

from dray.errors import InvalidCompose, InvalidRequest
from dray.model import ProjectSpec
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.features.projects.compose.conversion import convert_bundle
from dray.scheduler.features.projects.pipeline.core.secrets import use_stored_secrets
from dray.views import ProjectFile

DIGEST = "sha256:" + "1" * 64
WEB = "services: {web: {image: web}}"


def convert(files, deployed=None, **options):
    """Return the loaded bundle of files that are given as text by path."""
    listed = [ProjectFile(path, text.encode()) for path, text in files.items()]
    loaded = convert_bundle(
        ComposeBundle(listed, **options), lambda name: deployed or ProjectSpec(name)
    )
    use_stored_secrets(loaded.project, loaded.submission.files, deployed, ())
    return loaded


def convert_service(keys, files=None, deployed=None, top="", **options):
    """Return the loaded bundle of one service, which is on line 3."""
    text = f"name: shop\nservices:\n  web: {{{keys}}}\n{top}"
    return convert({"compose.yaml": text, **(files or {})}, deployed, **options)


def test_a_bundle_loads_overrides_includes_variables_profiles_and_secrets():
    """The project is in a subdirectory, which names it."""
    files = {
        "shop/compose.yaml": f"include: [../db.yaml]\n{WEB}\nsecrets: {{pw: {{file: pw}}}}",
        "shop/compose.override.yaml": "services: {web: {image: '$NAME:$TAG', secrets: [pw]}}",
        "shop/.env": "NAME=app\nTAG=1",
        "shop/pw": "hush",
        "db.yaml": "services: {db: {image: db, profiles: [a]}, x: {image: x, profiles: [b]}}",
    }
    loaded = convert(files, project_directory="shop", profiles=["a"], variables={"TAG": "2"})
    project = loaded.project
    assert [spec.task.container.image.reference for spec in project.services] == ["db", "app:2"]
    assert (project.name, project.secrets[0].content) == ("shop", b"hush")
    assert loaded.submission.source.files == ("compose.yaml", "compose.override.yaml")
    assert loaded.positions["services.db.image"].file == "db.yaml"


@pytest.mark.parametrize(
    ("keys", "top"),
    [
        ("env_file: PATH", ""),
        ("label_file: ..PATH", ""),
        ("extends: {file: PATH, service: web}", ""),
        ("security_opt: ['seccomp=PATH']", ""),
        ("volumes: ['..PATH:/x:ro']", ""),
        ("", "include: [PATH]"),
        ("secrets: [a]", "secrets: {a: {file: PATH}}"),
        ("configs: [a]", "configs: {a: {file: PATH}}"),
        ("secrets: [a]", "secrets: {a: {x-dray: {command: [cat, PATH]}}}"),
    ],
)
def test_loading_a_bundle_never_reads_the_disk(tmp_path, keys, top):
    """The error is the same whether or not the file exists."""
    path = tmp_path / "outside"
    keys, top = (text.replace("PATH", str(path)) for text in (f"image: web, {keys}", top))
    with pytest.raises(InvalidCompose) as absent:
        convert_service(keys, top=top)
    path.write_text(WEB)
    with pytest.raises(InvalidCompose) as present:
        convert_service(keys, top=top)
    assert present.value.context == absent.value.context


@pytest.mark.parametrize("path", ["", ".", "/a", "../a", "a\0", "./compose.yaml", "compose.yaml/a"])
def test_empty_absolute_escaping_or_conflicting_bundle_paths_are_refused(path):
    """Two spellings of one path would make the result depend on their order."""
    with pytest.raises(InvalidRequest, match=r"^files: "):
        convert_service("image: web", {path: ""})


def test_a_bundle_without_a_project_name_is_refused():
    """All nameless projects would otherwise replace each other."""
    with pytest.raises(InvalidRequest, match="has no name"):
        convert({"compose.yaml": WEB})


@pytest.mark.parametrize(
    ("mount", "cause"),
    [
        ("./data:/x", "data is not among"),
        ("${PWD}/etc:/x", "etc is not among"),
        ("..:/x", "is not among"),
        ("./dir:/x", "dir may be written to"),
        ("./large:/x:ro", "larger than 500 kB"),
        ("./links:/x:ro", "contains b, which is a link"),
    ],
)
def test_a_new_mount_that_cannot_be_copied_is_refused(mount, cause):
    """It would be an empty directory, or an unrelated one of the node."""
    files = {"dir/a": "a", "links/a": "a", "large": "a" * 500_001}
    with pytest.raises(InvalidCompose, match=rf"^compose.yaml:3:.*{cause}"):
        convert_service(
            f"image: web, volumes: ['{mount}']", files, omitted={"links/b": "is a link"}
        )


@pytest.mark.parametrize("files", [{}, {"data": "a"}, {"data/a": "a"}])
def test_a_relative_bind_mount_keeps_the_host_path_of_the_deployed_service(files):
    """A copy would hide what the service has written."""
    deployed = convert_service("image: web, volumes: ['/srv/shop/data:/x']").project
    loaded = convert_service("image: web, volumes: ['./data:/x']", files, deployed)
    assert loaded.project == deployed
    assert bool(loaded.submission.files.notices) is bool(files)


def test_a_service_with_build_but_no_image_is_refused():
    """Its default name could be a stranger's image in a registry."""
    with pytest.raises(InvalidCompose, match=r"^compose.yaml:3:.*does not build images"):
        convert_service("build: .")


@pytest.mark.parametrize(
    ("built", "image", "pull", "is_kept"),
    [
        (f"r.test/web:1@{DIGEST}", "r.test/web:1", "", True),
        (f"r.test/web:1@{DIGEST}", "r.test/web:1", "always", False),
        (f"r.test/web:1@{DIGEST}", "r.test/web:2", "", False),
        ("web:1-dray-0123456789ab", "web:1", "", True),
        ("web:1-dray-0123456789ab", "web:2", "", False),
    ],
)
def test_a_deployed_build_is_kept_if_the_image_tag_is_unchanged(built, image, pull, is_kept):
    """`dray up` names its builds by their content."""
    deployed = convert_service(f"image: '{built}'").project
    project = convert_service(f"build: ., image: '{image}'", deployed=deployed, pull=pull).project
    assert project.services[0].task.container.image.reference == (built if is_kept else image)
