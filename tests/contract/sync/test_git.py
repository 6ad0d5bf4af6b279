"""What reaches git, and the limits that it runs with."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.errors import FailedPrecondition, InvalidRequest, ResourceExhausted, Unavailable
from dray.scheduler.features.sync.core.remote import check_sync
from dray.views import SyncCredentials, SyncSpec
from tests.contract.sync.rig import fetch


def test_symlinks_lfs_pointers_and_large_files_are_omitted(remote, tmp_path):
    """Links, LFS pointers and large files; the others arrive unchanged."""
    usable = {"a b/ü\n": "1\n\n2", "empty": ""}
    unusable = {
        "link": tmp_path,
        "lfs": "version https://git-lfs.github.com/spec/v1",
        "large": "x" * 2_000_001,
    }
    remote.commit(usable | unusable)
    tree = fetch(tmp_path, remote.directory)
    assert {file.path: file.content.decode() for file in tree.files} == usable
    assert tree.omitted.keys() == unusable.keys()


def test_a_fetch_fails_on_an_oversized_pack_low_disk_space_or_a_timeout(
    remote, tmp_path, hanging_url
):
    """Each with its own error."""
    remote.commit({"noise": random.Random(1).randbytes(100_000).hex()})
    with pytest.raises(ResourceExhausted):
        fetch(tmp_path, remote.directory, pack_bytes_max=50_000)
    with pytest.raises(Unavailable, match="disk"):
        fetch(tmp_path, remote.directory, free_bytes_min=2**62)
    with pytest.raises(Unavailable, match="timed out"):
        fetch(tmp_path, hanging_url, timeout_s=0.2)


def test_a_fetch_stops_when_others_fill_the_disk(remote, tmp_path, monkeypatch):
    """One push starts every sync of a repository, and etcd may share the disk."""
    remote.commit({"a": "b"})
    readings = iter([10**10])
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=next(readings, 0)))
    with pytest.raises(Unavailable, match="disk"):
        fetch(tmp_path, remote.directory)


def test_an_https_fetch_verifies_tls_follows_no_redirect_and_masks_the_password(
    remote, tmp_path, https, monkeypatch
):
    """It verifies the server, follows no redirect, and hides a password that the server echoes."""
    url, credentials = https
    commit = remote.commit({"a": "b"})
    monkeypatch.setenv("GIT_SSL_NO_VERIFY", "1")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".gitconfig").write_text("[http]\nsslVerify = false\n")
    assert fetch(tmp_path, url, credentials).commit == commit
    with pytest.raises(Unavailable, match=r"certificate.*--git-ca"):
        fetch(tmp_path, url, replace(credentials, ca_certificates=""))
    with pytest.raises(Unavailable, match="redirects"):
        fetch(tmp_path, url.replace("/shop", "/moved"), credentials)
    with pytest.raises(Unavailable, match=r"bad login git:\*\*\*"):
        fetch(tmp_path, url, replace(credentials, password="mistyped"))


def test_a_fetch_without_git_installed_suggests_apt_install_git(remote, tmp_path, monkeypatch):
    """With the command that installs it."""
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedPrecondition, match="apt install git"):
        fetch(tmp_path, remote.directory)


@pytest.mark.parametrize(
    "changes",
    [
        *({"url": url} for url in ("", "--help", "ext::true", "ssh://git@-v/x", "relative/path")),
        {"url": "https://user:hunter2@git.test/shop"},
        {"url": "https://git.test/shop?token=hunter2"},
        {"url": "git@git.test:shop"},  # without host keys
        *({"branch": branch} for branch in ("", "-x", "a:b", "*", "a..b")),
        *({"files": (path,)} for path in ("/compose.yaml", "a/../../b", "a\0")),
        *({"interval_s": interval_s} for interval_s in (0.0, float("nan"))),
    ],
    ids=repr,
)
def test_check_sync_rejects_invalid_urls_and_settings_without_echoing_passwords(changes):
    """The error never repeats a password."""
    with pytest.raises(InvalidRequest) as caught:
        check_sync(replace(SyncSpec("https://git.test/shop"), **changes), SyncCredentials())
    assert "hunter2" not in str(caught.value)


def test_a_fetch_works_without_os_memfd_create(remote, tmp_path, monkeypatch):
    """It is built for a glibc without `memfd_create`."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    commit = remote.commit({"compose.yaml": "services: {}"})
    assert fetch(tmp_path, remote.directory).commit == commit


def test_a_git_too_old_to_pin_addresses_is_refused_unless_the_name_is_allowed(
    tmp_path, monkeypatch
):
    """Unless the name itself is allowed, wherever it leads."""
    url, addresses = "https://localhost:1/shop.git", ["127.0.0.1", "::1"]
    with pytest.raises(Unavailable, match="ls-remote"):
        fetch(tmp_path, url, allowed_hosts=addresses)
    (tmp_path / "git").write_text("#!/bin/sh\necho http.cookieFile; test $1 = help\n")
    (tmp_path / "git").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    with pytest.raises(FailedPrecondition, match="too old"):
        fetch(tmp_path, url, allowed_hosts=addresses)
    with pytest.raises(Unavailable, match="ls-remote"):
        fetch(tmp_path, url, allowed_hosts=["localhost"])
