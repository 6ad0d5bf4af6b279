"""Settings that trust only Docker's addresses are named, with the range to add."""

from __future__ import annotations

import pytest

from dray.compose.mounts.local_mounts import LocalMountSources
from dray.deploy.local_files import read_mount_source
from dray.deploy.trusted_ranges import (
    find_docker_ranges,
    list_untrusting_settings,
    read_mounted_files,
)
from tests.unit.cli.compose.local_projects import loaded, write


def check(directory, *volumes, more="", cidr="10.192.0.0/11"):
    """Return the subjects of the notices, and how many settings are sent to the cluster."""
    found = loaded(directory, *volumes, more=more)
    files = LocalMountSources(str(directory), read_mount_source, found.local_sources)
    settings = find_docker_ranges(found.project, read_mounted_files(found.project, files))
    notices = list_untrusting_settings(settings, cidr)
    assert all(cidr in str(notice) for notice in notices)
    return [notice.subject for notice in notices], len(settings)


@pytest.mark.parametrize(
    ("text", "is_named"),
    [
        ("mynetworks = 127.0.0.0/8 172.16.0.0/12", True),
        ("set_real_ip_from 172.18.0.0/16;", True),
        ("host all all 172.16.0.0  255.240.0.0 md5", True),
        ("allow 172.16/12.", True),
        ("172.16.0.0/12,10.0.0.0/24", True),
        ("172.16.0.0/12\n# 10.0.0.0/8", True),
        ("172.16.0.0/12,10.0.0.0/8", False),
        ("172.16.0.0/12 0.0.0.0/0", False),
        ("  # allow 172.16.0.0/12", False),
        ("172.32.0.0/16 172.17.0.1 172.17.0.1/32 172.16.0.999/12 172.16.0.0/99", False),
        ("\0 172.16.0.0/12", False),
    ],
)
def test_a_mounted_file_is_named_unless_a_range_covers_the_cluster(tmp_path, text, is_named):
    """By itself, or deep in a directory."""
    for name in ("app.conf", "conf/more/a.cf"):
        write(tmp_path / name, text)
    subjects, _ = check(tmp_path, "./app.conf:/a", "./conf:/c:ro")
    assert subjects == ["./app.conf", "./conf/more/a.cf"] * is_named


@pytest.mark.parametrize(
    ("more", "subject"),
    [
        ("environment: {PROXIES: 172.16.0.0/12}", "PROXIES"),
        ("environment: {PERMIT_DOCKER: network}", "PERMIT_DOCKER"),
        ("command: [--trustedIPs=172.16.0.0/12]", "--trustedIPs"),
        ("command: [--allow, 172.16.0.0/12]", "the command"),
        ("labels: {sourcerange: 172.16.0.0/12}", "label sourcerange"),
    ],
)
def test_a_setting_of_a_service_is_named_without_its_value(tmp_path, more, subject):
    """A cluster inside Docker's range needs no warning."""
    assert check(tmp_path, "/a", more=more) == ([f"{subject} of web"], 1)
    assert check(tmp_path, "/a", more=more, cidr="172.16.0.0/16") == ([], 1)


@pytest.mark.parametrize("command", ["--a, 172.16/12, --a, 10.0/8", "--a=172.16/12, --a=10.0/8"])
def test_a_range_that_is_added_as_another_argument_ends_the_warning(tmp_path, command):
    """Otherwise its advice could not be followed."""
    assert check(tmp_path, "/a", more=f"command: [{command}]") == ([], 1)


def test_a_project_without_such_a_range_sends_no_setting(tmp_path):
    """Other ranges are no concern of the cluster."""
    assert check(tmp_path, "./missing:/m", more="environment: {A: 10.0.0.0/8}") == ([], 0)
