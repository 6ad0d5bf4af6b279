"""A project's source is the same in every checkout, and differs for other files."""

from types import SimpleNamespace

import pytest

from dray.api.v1 import spec_pb2
from dray.compose import LoadRequest
from dray.convert import to_proto
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.deploy.source import build_source, describe_source_change
from dray.model import ProjectSource


def make_source(text):
    """Return the source of Compose files and env files; /a and /b/c are git checkouts."""
    files = tuple(path for path in text.split() if path.endswith(".yaml"))
    env_files = tuple(path for path in text.split() if path not in files)
    disk = SimpleNamespace(exists={"/a/.git", "/b/c/.git"}.__contains__)
    return build_source(LoadRequest(files, env_files=env_files or None), disk)


@pytest.mark.parametrize(
    ("before", "now", "differs"),
    [
        ("/a/app/c.yaml /a/prod.env", "/b/c/app/c.yaml /b/c/prod.env", False),
        ("/a/app/c.yaml /a/env/prod.env", "/export/app/c.yaml /export/env/prod.env", False),
        ("/a/app/c.yaml /a/.env", "/export/app/c.yaml /export/.env", False),
        ("/a/c.yaml /keys/prod.env", "/b/c/c.yaml /runner/17/prod.env", False),
        ("/a/c.yaml", "/a/c.yaml /a/.env", False),
        ("/a/c.yaml /dev/fd/63", "/a/c.yaml /proc/self/fd/11", False),
        ("/a/c.yaml /a/prod.env", "/a/c.yaml /a/staging.env", True),
        ("/a/c.yaml /a/prod.env", "/a/c.yaml", True),
        ("/a/c.yaml", "/a/c.yaml /a/staging.yaml", True),
        ("/a/prod/c.yaml", "/a/staging/c.yaml", True),
        ("/a/c.yaml /keys/prod/.env", "/a/c.yaml /keys/staging/.env", True),
    ],
)
def test_source_changes_are_detected_symmetrically(before, now, differs):
    """The answer is the same in both directions."""
    sources = make_source(before), make_source(now)
    assert bool(describe_source_change("shop", *sources)) is differs
    assert bool(describe_source_change("shop", *reversed(sources))) is differs


def test_an_unknown_source_is_no_change_and_a_git_source_is_named_by_url():
    """An older deployment has no source; a repository is named, without control characters."""
    now = make_source("/a/c.yaml")
    assert not describe_source_change("shop", None, now)
    assert not describe_source_change("shop", ProjectSource(), now)
    synced = ProjectSource(("c.yaml",), git_url="https://git.test/\x1bshop")
    assert "c.yaml of https://git.test/?shop" in describe_source_change("shop", synced, now)


def test_many_or_non_utf8_file_names_fit_the_source_size_limit():
    """Neither their number nor their encoding may fail a deployment."""
    source = make_source(" ".join(f"/a/{n}.yaml" for n in range(999)) + " /a/\udcff.env")
    assert to_proto(source, spec_pb2.ProjectSource).ByteSize() <= SOURCE_BYTES_MAX
