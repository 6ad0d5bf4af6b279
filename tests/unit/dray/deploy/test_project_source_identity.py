"""A project's source is the same in every checkout, and differs for other files."""

from types import SimpleNamespace

import pytest

from dray.api.v1 import spec_pb2
from dray.compose import LoadRequest
from dray.convert import to_proto
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.deploy.git_remotes import normalize_remote
from dray.deploy.source import (
    build_source,
    describe_source_change,
    drops_settings,
    inherit_remotes,
    is_from_elsewhere,
    read_earlier_files,
)
from dray.files import DiskFiles
from dray.model import ProjectSource


def make_source(text):
    """Return the source of Compose files and env files; /a and /b/c are git checkouts."""
    files = tuple(path for path in text.split() if path.endswith(".yaml"))
    env_files = tuple(path for path in text.split() if path not in files)
    disk = SimpleNamespace(exists={"/a/.git", "/b/c/.git"}.__contains__, read=lambda *_: None)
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


def clone(directory, **urls):
    """Return the source of a new checkout with these remotes."""
    (directory / ".git").mkdir(parents=True)
    sections = (f'[remote "{name}"]\n\turl = {url}\n' for name, url in urls.items())
    (directory / ".git/config").write_text("".join(sections) + '[submodule "s"]\n\turl = a.b:s\n')
    return read_source(directory)


def read_source(directory):
    """Return the source of a Compose file in a checkout's subdirectory."""
    return build_source(LoadRequest((f"{directory}/docker/c.yaml",)), DiskFiles())


@pytest.mark.parametrize(
    ("before", "now", "differs"),
    [
        ("git@git.test:Acme/shop.git", "https://ci:token@git.test/acme/shop", False),
        ("ssh://git@ssh.git.test:443/acme/shop.git/", '"http://git.test:3000/acme/shop"', False),
        ("git@git.test-work:acme/shop", "git://git.test/acme/shop.git # comment", False),
        ("work:acme/shop", "https://git.test/acme/shop", False),
        (
            "git@ssh.dev.git.test:v3/acme/web/shop",
            "https://a@dev.git.test/acme/web/_git/shop",
            False,
        ),
        ("ssh://git@git.test:7999/web/shop.git", "https://git.test/scm/web/shop.git", False),
        ("/srv/git/shop.git", "git@git.test:/srv/git/shop.git", False),
        ("git@git.test:12/shop", "ssh://git@git.test:22/12/shop", False),
        ("https://git.test/acme/shop", "https://git.test/acme/wiki", True),
        ("https://git.test/acme/shop", "https://git.test/other/shop", True),
        ("https://git.test/acme/shop", "git@other.test:acme/shop", True),
    ],
)
def test_another_repository_is_a_change_and_another_spelling_is_none(
    tmp_path, before, now, differs
):
    """The answer is the same in both directions."""
    sources = clone(tmp_path / "a", origin=before), clone(tmp_path / "b", origin=now)
    assert all(source.git_remotes for source in sources)
    assert bool(describe_source_change("shop", *sources)) is differs
    assert bool(describe_source_change("shop", *reversed(sources))) is differs


@pytest.mark.parametrize(
    "url",
    [
        "https://s3cret@a.test/b",
        "https://u:s3/c@r?et@a.test/b.git",
        "https://a.test/b?token=s3cret",
    ],
)
def test_a_remote_is_stored_without_credentials(url):
    """Also if a password has delimiters in it."""
    assert normalize_remote(url) == "a.test/b"


def test_a_fork_is_the_same_repository_but_two_forks_of_a_template_are_not(tmp_path):
    """The message names both repositories."""
    main = clone(tmp_path / "main", origin="a.test:acme/shop")
    fork = clone(tmp_path / "fork", upstream="a.test:acme/shop", origin="a.test:me/shop")
    other = clone(tmp_path / "other", upstream="a.test:acme/shop", origin="a.test:me/wiki")
    assert not describe_source_change("shop", main, fork)
    assert describe_source_change("shop", fork, other) == (
        "project shop was deployed from c.yaml of a.test/me/shop, not from c.yaml of a.test/me/wiki"
    )


def test_a_worktree_has_its_repositorys_remotes_and_an_export_keeps_the_stored_ones(tmp_path):
    """A remote that is too long for the source stays unknown."""
    main = clone(tmp_path / "main", origin="a.test:shop")
    (tmp_path / "main/.git/worktrees/fix").mkdir(parents=True)
    (tmp_path / "main/.git/worktrees/fix/commondir").write_text("../..\n")
    (tmp_path / "fix").mkdir()
    (tmp_path / "fix/.git").write_text("gitdir: ../main/.git/worktrees/fix\n")
    assert read_source(tmp_path / "fix") == main
    exported = clone(tmp_path / "long", origin="a.test:" + "x" * 3000)
    assert not describe_source_change("shop", main, exported)
    assert inherit_remotes(main, exported).git_remotes == ("a.test/shop",)


@pytest.mark.parametrize(
    ("old", "remotes", "expected"),
    [
        (ProjectSource(("base.yaml", "gone.yaml")), (), False),
        (ProjectSource(("-", "…/generated.yaml")), (), False),
        (ProjectSource(("gone.yaml",)), (), True),
        (ProjectSource(("gone.yaml",), git_remotes=("a.test/shop",)), ("a.test/shop",), False),
        (ProjectSource(("base.yaml",), git_remotes=("a.test/wiki",)), ("a.test/shop",), True),
    ],
)
def test_other_files_are_from_elsewhere_only_in_another_directory(old, remotes, expected):
    """Without a repository, the earlier files identify the directory."""
    new = ProjectSource(("prod.yaml",), git_remotes=remotes)
    disk = SimpleNamespace(exists={"/app/base.yaml"}.__contains__, read=lambda *_: b"services: {}")
    assert is_from_elsewhere(read_earlier_files(old, "/app", disk), new) is expected


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (ProjectSource(("base.yaml", "prod.yaml")), ProjectSource(("base.yaml",)), True),
        (ProjectSource(("prod.yaml",)), ProjectSource(("base.yaml",)), True),
        (ProjectSource(("all.yaml",)), ProjectSource(("base.yaml",)), True),
        (ProjectSource(("base.yaml",), ("prod.env",)), ProjectSource(("base.yaml",)), True),
        (ProjectSource(("base.yaml",)), ProjectSource(("base.yaml", "prod.yaml")), False),
        (ProjectSource(("base.yaml", "tools.yaml")), ProjectSource(("base.yaml",)), False),
        (ProjectSource(("base.yaml", "gone.yaml")), ProjectSource(("base.yaml",)), False),
    ],
)
def test_a_file_that_is_left_out_counts_only_for_its_own_services(tmp_path, old, new, expected):
    """What an `include` brings is unknown, so it counts."""
    for name, service in (("base", "web"), ("prod", "web"), ("tools", "debug")):
        (tmp_path / f"{name}.yaml").write_text(f"services: {{{service}: {{image: a}}}}")
    (tmp_path / "all.yaml").write_text("include: [prod.yaml]")
    earlier = read_earlier_files(old, str(tmp_path), DiskFiles())
    assert drops_settings(earlier, new, {"web"}) is expected
    assert not drops_settings(earlier, new, set())
