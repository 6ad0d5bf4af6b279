"""The commit of a checkout is reported as far as git knows it, and never fails a deployment."""

import os
from dataclasses import replace

import pytest

from dray.deploy import git_commit
from dray.deploy.git_commit import SUBJECT_BYTES_MAX, build_commit, read_commit
from dray.deploy.source import describe_source_change
from dray.errors import InvalidRequest
from dray.model import GitCommit, ProjectSource
from dray.utils.programs import run_program

ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
}
ID = "a" * 40


def run_git(directory, *arguments):
    """Run git without the user's configuration, and return its output."""
    argv = ("git", "-c", "user.name=Ann", "-c", "user.email=ann@shop.test", *arguments)
    result = run_program(argv, timeout_s=60, env=ENVIRONMENT, cwd=str(directory), check=True)
    return result.text.strip()


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """Return a clean checkout with one commit."""
    monkeypatch.setattr(git_commit, "_TIMEOUT_S", 60)
    root = tmp_path / "shop"
    (root / "deploy").mkdir(parents=True)
    (root / "deploy/compose.yaml").write_text("services: {}")
    (root / ".gitignore").write_text("ignored\n")
    run_git(root, "init")
    run_git(root, "add", ".")
    run_git(root, "commit", "-m", "Add the café\n\nThe body.")
    return root


@pytest.mark.parametrize(
    ("written", "has_changes"),
    [("ignored", False), ("deploy/compose.yaml", True), ("untracked.py", True)],
)
def test_changes_anywhere_in_the_checkout_count(checkout, written, has_changes):
    """An untracked file counts even if `git status` is set to hide it."""
    run_git(checkout, "config", "status.showUntrackedFiles", "no")
    (checkout / written).write_text("new")
    expected = GitCommit(run_git(checkout, "rev-parse", "HEAD"), "Add the café", has_changes)
    assert read_commit(str(checkout), ENVIRONMENT) == expected
    assert read_commit(str(checkout / "deploy"), ENVIRONMENT) == expected


def test_a_worktree_has_its_own_commit_even_in_a_hook(checkout):
    """The hook's GIT_DIR is ignored, and a huge subject is cut."""
    worktree = checkout.parent / "fix"
    run_git(checkout, "worktree", "add", str(worktree))
    run_git(worktree, "commit", "--allow-empty", "-m", "Fix " + "it " * 30_000)
    commit = read_commit(str(worktree), {**ENVIRONMENT, "GIT_DIR": str(checkout / ".git")})
    assert (commit.id, commit.has_changes) == (run_git(worktree, "rev-parse", "HEAD"), False)
    assert commit.subject.startswith("Fix it")
    assert len(commit.subject.encode()) == SUBJECT_BYTES_MAX


def test_there_is_no_commit_unless_git_names_one_with_the_directory(checkout):
    """An ignored directory, no git, another owner, and a repository without commits."""
    (checkout / "ignored").mkdir()
    assert read_commit(str(checkout / "ignored"), ENVIRONMENT) is None
    assert read_commit(str(checkout), {"PATH": str(checkout)}) is None
    as_other_user = {**ENVIRONMENT, "GIT_TEST_ASSUME_DIFFERENT_OWNER": "1"}
    assert read_commit(str(checkout), as_other_user) is None
    run_git(checkout / "ignored", "init")
    assert read_commit(str(checkout / "ignored"), ENVIRONMENT) is None


def test_a_checkout_that_cannot_be_compared_is_not_called_clean(checkout, monkeypatch):
    """A timeout and a failure of `git status` leave the changes unknown."""

    def time_out_status(argv, **options):
        if "status" in argv:
            raise TimeoutError
        return run_program(argv, **options)

    with monkeypatch.context() as patch:
        patch.setattr(git_commit, "run_program", time_out_status)
        assert read_commit(str(checkout), ENVIRONMENT).has_changes is None
    (checkout / ".git/index").write_text("damaged")
    assert read_commit(str(checkout), ENVIRONMENT).has_changes is None


def test_a_subject_becomes_one_short_printable_line():
    """It is cut between characters, and only a full id is accepted."""
    assert build_commit(ID, "a\x1b[2J\nb\t", has_changes=None).subject == "a?[2J b"
    assert build_commit(ID, "é" * 200, has_changes=None).subject == "é" * 98 + "…"
    with pytest.raises(InvalidRequest):
        build_commit("main", "", has_changes=None)


def test_another_commit_is_not_another_source():
    """So `up` asks nothing after a commit."""
    old = ProjectSource(("compose.yaml",), commit=GitCommit(ID))
    assert not describe_source_change("shop", old, replace(old, commit=GitCommit("b" * 40)))
