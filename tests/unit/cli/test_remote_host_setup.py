"""Tests the decisions of `dray init HOST` and `dray node add`, without ssh."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
import yaml

from dray.bundle.archive import verify_bundle
from dray.bundle.manifest import archive_name
from dray.cli import app
from dray.cli.base.context import print_message
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.remote import bundles
from dray.cli.workflows.remote.core import facts, firewall
from dray.cli.workflows.remote.core.user_data import render_user_data
from dray.cli.workflows.remote.ssh import SshSession, read_steps, validate_destination
from dray.errors import FailedPrecondition, NotFound, UsageError
from tests.unit.cli.bundles import make_bundle

NEW_HOST = {
    "system": "Linux",
    "machine": "x86_64",
    "hostname": "Web_1.example.com",
    "os_ids": "ubuntu debian",
    "libc": "glibc 2.39",
    "boot_id": "1",
    "missing": "dockerd nft wg wireguard-go",
    "free_kib": "9000000 9000000",
    "files": "/run/systemd/system",
}


def make_facts(**changes: str) -> facts.RemoteFacts:
    """Return a new host's facts, after a line of its login script."""
    lines = (f"fact {name} {value}" for name, value in (NEW_HOST | changes).items())
    return facts.parse_facts(["Welcome!", *lines])


@pytest.mark.parametrize(
    "text", ["n1", "ann@n1.example.com", "ann@corp@n1", "root@2001:db8::1", "ssh://ann@[::1]:22"]
)
def test_destinations_of_ssh_are_accepted(text):
    """Names, addresses and URLs."""
    assert validate_destination(text) is None


@pytest.mark.parametrize("text", ["", "-v", "ann@-v", "ssh://-v", "n1:22", "n1 n2", "n1\n", "a;b"])
def test_invalid_ssh_destinations_are_refused(text):
    """In particular what ssh could read as an option."""
    with pytest.raises(UsageError):
        validate_destination(text)


@pytest.mark.parametrize(
    "command",
    [
        "init --yes",
        "init n1 --etcd http://127.0.0.1:1",
        "init n1 --restored",
        "node add",
        "node add --name one n1 n2",
        "node add --manager --behind-nat n1",
        "node add --ttl 1h n1",
        "node add --cloud-init",
        "node add --cloud-init --bundle-url file:///bundle",
        "node add --cloud-init --bundle-url https://example.com/bundle n1",
    ],
)
def test_contradicting_init_and_node_add_flags_are_usage_errors(command, tmp_path):
    """Before any connection."""
    assert app.main(command.split(), {"HOME": str(tmp_path)}) == ExitCode.USAGE


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"os_ids": "amzn fedora", "machine": "aarch64"}, []),
        ({"os_ids": "rocky rhel centos fedora"}, ["no package of the Docker Engine"]),
        ({"os_ids": "rocky rhel centos fedora", "missing": "nft"}, []),
        ({"os_ids": "arch"}, ["install dockerd, nft there first"]),
        ({"os_ids": "arch", "missing": "wireguard-go"}, []),
        ({"opt_options": "rw,noexec,relatime"}, ["noexec"]),
        ({"machine": "riscv64"}, ["riscv64"]),
        ({"libc": "", "files": "", "free_kib": "9000000 5"}, ["glibc", "systemd", "/var/lib has"]),
    ],
)
def test_preflight_reports_every_problem_of_a_host(changes, expected):
    """A distribution without apt or dnf is fine if nothing is missing."""
    problems = list(facts.find_problems(make_facts(**changes), facts.PROGRAMS))
    assert len(problems) == len(expected)
    assert all(part in problem for part, problem in zip(expected, problems, strict=True))


def test_install_arguments_use_dnf_or_apt_package_names_by_distribution():
    """An optional program without a package is left to the checks of `dray join`."""
    programs = ("dockerd", "ip", "wireguard-go")
    assert facts.list_install_arguments(["fedora"], programs) == (
        *("dnf", "dockerd=moby-engine", "ip=iproute"),
    )
    assert facts.list_install_arguments(["ubuntu"], programs)[:2] == ("apt", "dockerd=docker.io")


def test_a_half_joined_host_has_cluster_state_but_is_no_member():
    """An unfinished host is no member, but is not free either."""
    identity = '{"version": 1, "node_id": "abc", "life": 2, "cluster_id": "xyz"}'
    member = make_facts(files="/etc/dray/node.toml", identity=identity)
    assert (member.is_member, member.node_id, member.cluster_id) == (True, "abc", "xyz")
    unfinished = make_facts(files="/etc/dray/node.toml", unfinished="dray join")
    assert (unfinished.is_member, unfinished.has_cluster_state) == (False, True)
    assert not make_facts().has_cluster_state
    assert make_facts().name == "web-1"


def test_duplicate_hosts_names_and_node_ids_are_detected():
    """A node that is named again keeps its own name."""
    hosts = {
        "first": (make_facts(), "a"),
        "same-host": (make_facts(), "b"),
        "same-name": (make_facts(boot_id="2"), "a"),
        "taken": (make_facts(boot_id="3"), "old"),
        "member": (make_facts(boot_id="4", identity='"node_id": "id2"'), "own"),
        "clone": (make_facts(boot_id="5", identity='"node_id": "id2"'), "own"),
    }
    found = dict(facts.find_duplicates(hosts, {"old": "id1", "own": "id2"}))
    assert list(found) == ["same-host", "same-name", "taken", "clone"]


def test_firewall_rules_skip_wildcard_loopback_and_invalid_peer_addresses():
    """What a host reports can never open the cluster's ports to everyone."""
    addresses = ["192.0.2.2", "192.0.2.2", "", "any", "0.0.0.0/0", "249.1.2.3", "127.0.0.1"]
    assert {rule.source for rule in firewall.list_peer_rules(addresses)} == {"192.0.2.2"}
    assert not firewall.list_own_rules("192.0.2.9", is_manager=False, has_web_server=True)
    rules = firewall.list_own_rules("192.0.2.9", is_manager=True, has_web_server=True)
    assert firewall.render_rules(["ufw"], rules) == "allow_in_ufw 192.0.2.9 tcp 7400"


def test_find_bundle_picks_by_architecture_and_version_and_prefers_given_files(
    tmp_path, monkeypatch
):
    """A new cluster gets the latest build; a given file wins."""
    monkeypatch.chdir(tmp_path)
    old, arm = make_bundle(Path(), "0.9.0"), make_bundle(Path(), "0.11.0", "arm64")
    earlier, latest = (make_bundle(Path("dist"), f"0.10.0+g{commit}") for commit in "ba")
    os.utime(earlier, (1, 1))
    assert bundles.find_bundle([], "amd64", "") == latest
    assert bundles.find_bundle([], "amd64", "0.9.0") == old
    assert bundles.find_bundle([old, arm], "arm64", "0.9.0") == arm
    assert bundles.find_bundle([], "amd64", "0.11.0") is None
    with pytest.raises(NotFound):
        bundles.find_bundle([arm], "amd64", "")


def test_without_a_bundle_file_the_running_installation_is_packed_as_the_bundle(
    tmp_path, monkeypatch
):
    """It is packed again for the upload."""
    monkeypatch.chdir(tmp_path)
    make_bundle(tmp_path / "opt", "1.0.0").unlink()
    monkeypatch.setattr(bundles, "find_running_bundle", lambda: tmp_path / "opt/1.0.0.amd64")
    bundle = bundles.prepare_bundle(bundles.find_bundle([], "amd64", "1.0.0"), tmp_path)
    assert bundle.archive.name == archive_name("1.0.0", "amd64")
    assert verify_bundle(bundle.archive) == bundle.manifest
    assert bundles.find_bundle([], "arm64", "") is None


def test_cloud_init_data_is_small_valid_shell_and_has_no_token_in_runcmd():
    """AWS takes 16 KB; tests/upstream runs it."""
    url = "https://example.com/b?x=1&y='2'"
    text = render_user_data(
        read_steps(), url=url, sha256="0" * 64, token="DRAY-1-A", join_arguments=["192.0.2.1"]
    )
    assert len(text.encode()) < 12_000
    document = yaml.safe_load(text)
    script = document["write_files"][0]["content"]
    subprocess.run(["sh", "-n"], input=script, text=True, check=True)
    assert "DRAY-1-A" not in str(document["runcmd"])


def test_a_terminal_shows_each_problem_on_its_own_line():
    """Wrapping must not join them."""
    screen, terminal = os.openpty()
    with open(screen) as shown, open(terminal, "w") as stream:
        print_message("problems:\n  n1: one", stream)
        assert [shown.readline(), shown.readline()] == ["dray: problems:\n", "  n1: one\n"]


def test_a_docker_start_failure_is_reported_with_its_journal_output():
    """With its last output, after systemd's limit of starts is reset."""
    script = f"""{read_steps()}
    systemctl() {{ echo "$1"; [ "$1" = reset-failed ]; }}
    journalctl() {{ echo invalid daemon.json; }}
    set -e; start_docker"""
    done = subprocess.run(["sh"], input=script, text=True, capture_output=True, check=False)
    assert done.returncode == 1
    assert done.stdout.startswith("reset-failed\n")
    assert "invalid daemon.json\ndray: Docker does not start" in done.stdout


@pytest.mark.parametrize(
    ("node_address", "flags", "refused"),
    [
        ("192.0.2.2", {"name": "n2", "address": "192.0.2.2"}, []),
        ("192.0.2.2", {"name": "other", "address": "192.0.2.9"}, ["--name", "--advertise"]),
        ("192.0.2.2", {"is_behind_nat": True}, ["--behind-nat"]),
        ("249.1.2.3", {"is_behind_nat": True}, []),
        ("", {"address": "192.0.2.9", "is_behind_nat": True}, []),
    ],
)
def test_name_address_or_nat_flags_that_differ_from_the_existing_node_are_refused(
    node_address, flags, refused
):
    """The same command can be repeated, and an unfinished join can change its address."""
    flags = {"name": "", "address": "", "is_behind_nat": False} | flags
    problems = facts.find_conflicts("n2", node_address, **flags)
    assert all(flag in problem for flag, problem in zip(refused, problems, strict=True))


def test_sudo_with_requiretty_raises_an_error_that_names_requiretty(tmp_path, monkeypatch):
    """No password would help."""
    (tmp_path / "ssh").write_text("#!/bin/sh\necho sorry, you must have a tty to run sudo; exit 1")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedPrecondition, match="requiretty"):
        asyncio.run(SshSession("server", tmp_path / "socket").become_root(None))


def test_removing_a_client_firewall_rule_keeps_peer_rules_for_the_same_address(tmp_path):
    """The text of its rule is a prefix of theirs."""
    rules = (*firewall.list_peer_rules(["192.0.2.7"]), *firewall.list_client_rules(["192.0.2.7"]))
    rules += firewall.list_client_rules(["198.51.100.9/24", "any", "::1"])
    script = f"""{read_steps()}
    ADDED_RULES={tmp_path}/rules
    ufw() {{ echo "$*"; }}
    {firewall.render_rules(["ufw"], rules)}
    print_facts; remove_rules '192.0.2.7 tcp 7400'; echo removed; print_facts"""
    output = subprocess.run(["sh"], input=script, text=True, capture_output=True, check=False)
    before, after = (
        facts.parse_facts(part.splitlines()) for part in output.stdout.split("removed")
    )
    assert before.api_clients == ("192.0.2.7", "198.51.100.0/24")
    assert after.api_clients == ("198.51.100.0/24",)
    assert (tmp_path / "rules").read_text().count("192.0.2.7") == 2
