"""What `pip install .` puts on a machine, and that nothing of it collides."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tarfile
import zipfile
from email.message import Message
from email.parser import Parser
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from dray.bundle.builder.assemble import derive_source_version
from dray.bundle.builder.wheels import list_requirements
from tests.conventions import tree

# Folders of the source tree that are installed below `dray`: others have modules of these names.
PROGRAMS: Final = ("scheduler", "node", "cli", "host", "docker_api")


@pytest.fixture(scope="module")
def distributions(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel and the source archive once, without any network."""
    out = tmp_path_factory.mktemp("dist")
    uv = Path(sys.executable).with_name("uv")
    options = ["--no-build-isolation", "--offline", "--no-config", "--python", sys.executable]
    done = subprocess.run(
        [str(uv), "build", "--quiet", *options, "--out-dir", str(out), str(tree.TOP)],
        capture_output=True,
        text=True,
        check=False,
        timeout=230,
    )
    assert done.returncode == 0, done.stderr
    return out


@pytest.fixture(scope="module")
def wheel(distributions: Path) -> Path:
    """Return the built wheel."""
    (found,) = distributions.glob("*.whl")
    return found


@pytest.fixture(scope="module")
def about(wheel: Path) -> Message:
    """Return the wheel's metadata."""
    with zipfile.ZipFile(wheel) as archive:
        (name,) = [n for n in archive.namelist() if n.endswith(".dist-info/METADATA")]
        return Parser().parsestr(archive.read(name).decode())


def test_the_wheel_contains_only_the_dray_package_metadata_and_man_page(wheel: Path) -> None:
    """The wheel installs `dray`, its own metadata and `man dray`, and nothing beside them."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    others = {name for name in names if not re.match(r"dray/|dray-[^/]*\.dist-info/", name)}
    assert [name.partition(".data/")[2] for name in others] == ["data/share/man/man1/dray.1"]


def test_wheel_holds_every_module(wheel: Path) -> None:
    """All files of the library and the programs are in the wheel, and the units for systemd."""
    with zipfile.ZipFile(wheel) as archive:
        packed = set(archive.namelist())
    relative = [p.relative_to(tree.TOP) for p in tree.files()]
    expected = {str(path) for path in relative if path.parts[0] == "dray"}
    expected |= {f"dray/{path}" for path in relative if path.parts[0] in PROGRAMS}
    assert expected, "found no module"
    assert expected <= packed, sorted(expected - packed)
    assert "dray/py.typed" in packed
    units = {path.name for path in (tree.TOP / "packaging/systemd").rglob("dray-*")}
    assert units == {Path(name).name for name in packed if "dray/host/units/" in name} - {
        "dray.conf"
    }


def test_git_tracks_the_symlinks_that_the_build_needs() -> None:
    """Git keeps the links through which a build reaches them."""
    command = ["git", "-c", "safe.directory=*", "ls-files", "-s", "dray", *PROGRAMS]
    listed = subprocess.run(command, cwd=tree.TOP, capture_output=True, text=True, check=True)
    links = {line.split("\t")[1] for line in listed.stdout.splitlines() if line[:6] == "120000"}
    inputs = ("files/LICENSE", "files/dray.1", "pins/requirements.lock")
    assert links == {
        *(f"dray/{program}" for program in PROGRAMS),
        "host/units",
        *(f"dray/bundle/builder/{name}" for name in inputs),
    }


def test_wheel_works_without_the_source_tree(wheel: Path, tmp_path: Path) -> None:
    """The installed packages import from the wheel alone, in an empty folder."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)  # noqa: S202 - our own archive, built above
    names = ["dray", *(f"dray.{program}" for program in PROGRAMS)]
    code = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import {', '.join(names)}\n"
    code += "".join(f"print({name}.__file__)\n" for name in names)
    done = subprocess.run(
        [sys.executable, "-P", "-c", code],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
        timeout=230,
    )
    assert all(line.startswith(str(tmp_path)) for line in done.stdout.split()), done.stdout


def test_the_sdist_has_the_build_files_and_no_tests(distributions: Path) -> None:
    """The source archive holds what building needs and none of the tests."""
    (found,) = distributions.glob("*.tar.gz")
    with tarfile.open(found) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {"pyproject.toml", "LICENSE", "README.md", "dray/__init__.py"} <= names
    assert not {name for name in names if name.startswith(("tests/", "benchmarks/", ".ci/"))}


def test_the_wheel_installs_only_the_dray_command(wheel: Path) -> None:
    """The wheel installs one command, `dray`."""
    with zipfile.ZipFile(wheel) as archive:
        (name,) = [n for n in archive.namelist() if n.endswith("/entry_points.txt")]
        lines = archive.read(name).decode().split("\n")
    assert [line for line in lines if "=" in line] == ["dray = dray.cli.__main__:main"]


def test_the_wheel_declares_and_includes_the_apache_licence(wheel: Path, about: Message) -> None:
    """The wheel says that it is under the Apache License 2.0 and carries the text."""
    assert about["License-Expression"] == "Apache-2.0"
    with zipfile.ZipFile(wheel) as archive:
        (name,) = [n for n in archive.namelist() if n.endswith("/licenses/LICENSE")]
        assert "Version 2.0" in archive.read(name).decode()[:300]


def required(requirements: list[str], extras: set[str]) -> set[str]:
    """Return the distributions that an install with these extras brings, also indirectly."""
    found: set[str] = set()
    waiting = [(requirements, frozenset(extras))]
    while waiting:
        texts, chosen = waiting.pop()
        for requirement in map(Requirement, texts):
            name = canonicalize_name(requirement.name)
            is_wanted = requirement.marker is None or any(
                requirement.marker.evaluate({"extra": extra}) for extra in chosen | {""}
            )
            if is_wanted and name == "dray":
                waiting.append((requirements, frozenset(requirement.extras)))
            elif is_wanted and name not in found:
                found.add(name)
                waiting.append((list(_requires(name)), frozenset(requirement.extras)))
    return found


@cache
def _requires(name: str) -> tuple[str, ...]:
    return tuple(metadata.requires(name) or ())


@pytest.mark.parametrize(
    ("extras", "present", "absent"),
    [
        (set(), {"docker", "textual", "uvicorn"}, {"numpy", "paramiko", "psutil", "structlog"}),
        ({"node"}, {"dnspython", "psutil"}, {"numpy"}),
        ({"scheduler"}, {"numpy", "structlog", "dnspython"}, {"psutil"}),
        ({"all"}, {"numpy", "structlog", "dnspython", "psutil"}, {"paramiko"}),
    ],
    ids=["client", "node", "scheduler", "all"],
)
def test_each_extra_installs_only_its_dependencies(
    about: Message, extras: set[str], present: set[str], absent: set[str]
) -> None:
    """Only a scheduler needs numpy, and nothing needs the Docker SDK's own SSH client."""
    brought = required(about.get_all("Requires-Dist") or [], extras)
    assert present <= brought
    assert not brought & absent


def test_no_subpackage_is_imported_without_the_dray_prefix() -> None:
    """No module imports a program by its directory's name: it would be loaded twice."""
    found = [
        tree.shown(path, node.lineno, ast.unparse(node))
        for path in tree.modules()
        for node in tree.nodes(path)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for name in (
            [node.module] if isinstance(node, ast.ImportFrom) else [a.name for a in node.names]
        )
        if name and name.partition(".")[0] in PROGRAMS
    ]
    assert not found, tree.report(found)


def test_a_bundle_has_the_packages_that_dray_needs(about):
    """`wheels.txt` follows the dependencies, and each of them is locked."""
    pinned = {line.partition("==")[0] for line in list_requirements("arm64")}
    needed = required(about.get_all("Requires-Dist"), {"all"})
    assert pinned == needed


def test_the_wheel_and_the_checkout_derive_the_same_source_version(wheel, tmp_path):
    """It holds the content of the links among the builder's inputs."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)  # noqa: S202 - our own archive
    code = "import dray.bundle.builder.assemble as a; print(a.__file__, a.derive_source_version())"
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
    assert printed.startswith(str(tmp_path))
    assert printed.split()[-1] == derive_source_version()


@pytest.mark.parametrize("target", ["wheel", "wheel:editable", "sdist"])
def test_build_without_symbolic_links_fails_with_a_hint(tmp_path, target):
    """With core.symlinks=false, git writes a link as a file that contains its target."""
    for name in ("pyproject.toml", "README.md", "LICENSE", "packaging/build_hook.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes((tree.TOP / name).read_bytes())
    (tmp_path / "dray").mkdir()
    for link in tree.links():
        (tmp_path / "dray" / link.name).write_text(str(link.readlink()))
    command = [sys.executable, "-P", "-m", "hatchling", "build", "--target", target]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "git clone -c core.symlinks=true" in result.stderr
