"""Tests the URLs of backup targets, their credential files, and the choice of a snapshot."""

import argparse

import pytest

from dray.cli.workflows.access.backup_credentials import add_target_flags, read_target_access
from dray.errors import InvalidRequest, UsageError
from dray.restic.location import derive_node_password, parse_location
from dray.restic.selection import parse_moment, select_snapshot
from dray.restic.snapshots import Snapshot


def test_target_urls_are_translated_for_restic_or_refused():
    """Each is translated for restic; passwords and options are refused."""
    for url, repository in {
        "s3://b/p/": "s3:https://s3.amazonaws.com/b/p",
        "s3:http://h:9000/b": "s3:http://h:9000/b",
        "sftp://u@h:2/a": "sftp://u@h:2//a",
        "sftp:u@h:a": "sftp:u@h:a",
        "node://n/a": "rclone:/a",
    }.items():
        assert parse_location(url).repository == repository
    for url in ("a", "/", "/a\n", "sftp://u:pw@h/a", "sftp://u@-oX/a", "s3:https://k:pw@h/b"):
        with pytest.raises(InvalidRequest) as caught:
            parse_location(url)
        assert "pw" not in str(caught.value)


def test_the_node_password_derivation_is_stable():
    """Existing repositories have a key for it."""
    expected = "75c55f7f6a770f2b007213061518a1b879b3f2e2165c0cb9893bce485979249b"
    assert derive_node_password("correct horse") == expected


def test_a_snapshot_is_selected_by_latest_age_id_prefix_or_timestamp():
    """Whole seconds are compared."""
    old, new = Snapshot("a" * 64, 60.9, "h", ()), Snapshot("b" * 64, 9e5, "h", ())
    expected = {"latest": new, "2h": new, "2d": old, "A" * 8: old, "1970-01-01T00:01Z": old}
    for text, snapshot in (expected | {"1970-01-01T00:00:59Z": None}).items():
        assert select_snapshot([old, new], parse_moment(text, 1e6)) == snapshot
    assert parse_moment("2026-01-31", 0) == parse_moment("2026-01-31 23:59:59", 0)
    with pytest.raises(InvalidRequest):
        parse_moment("yesterday", 0)


def test_s3_credentials_are_read_from_env_and_aws_files(tmp_path):
    """Env files and AWS's files are read, also as Windows saves them."""
    parser = argparse.ArgumentParser()
    add_target_flags(parser)
    args = parser.parse_args(["--s3-credentials-file", str(tmp_path / "keys")])
    for text in (
        "export AWS_ACCESS_KEY_ID='a'\r\nAWS_SECRET_ACCESS_KEY=b/c= # new",
        "[default]\naws_access_key_id = a\naws_secret_access_key = b/c=\n[x]\naws_access_key_id=x",
    ):
        (tmp_path / "keys").write_text(text, "utf-8-sig")
        access = read_target_access(args, "s3://bucket", "passphrase")
        assert (access.s3_access_key, access.s3_secret_key) == ("a", "b/c=")
        assert "b/c=" not in repr(access)
    for encoding in ("utf-16", "utf-16-le", "latin-1"):
        (tmp_path / "keys").write_text(f"{text}é", encoding)
        with pytest.raises(UsageError, match=r"--s3-credentials-file: line .* as UTF-8"):
            read_target_access(args, "s3://bucket", "passphrase")


def test_the_endpoint_of_aws_settings_becomes_part_of_an_s3_url(monkeypatch):
    """The variable for S3 wins over the general one, and a URL's own server over both."""
    parser = argparse.ArgumentParser()
    add_target_flags(parser)

    def resolve(url):
        return read_target_access(parser.parse_args([]), url, "passphrase").url

    monkeypatch.setattr("os.environ", {"AWS_ENDPOINT_URL": "http://all.test:9000/"})
    assert resolve("s3://b/p") == "s3:http://all.test:9000/b/p"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://s3.test")
    assert resolve("s3://b/p") == "s3:https://s3.test/b/p"
    assert resolve("s3:https://own.test/b") == "s3:https://own.test/b"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "https://s3.test/path")
    with pytest.raises(InvalidRequest):
        resolve("s3://b/p")
    monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
    assert resolve("s3://b/p") == "s3://b/p"
