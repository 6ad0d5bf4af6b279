"""Tests the ssh adapter and host.sh against a real sshd; nothing here changes the host."""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
from pathlib import Path

import pytest

from dray.cli.workflows.remote import ssh
from dray.cli.workflows.remote.core.facts import parse_facts
from dray.cli.workflows.remote.ssh import SshSession
from dray.errors import FailedPrecondition, Unavailable
from tests.support.servers.restic import run_sshd


@pytest.fixture
def known_hosts(tmp_path, monkeypatch):
    """Run sshd, which the configuration of `ssh` names "server"; yield its known hosts."""
    with run_sshd(tmp_path / "sshd") as (url, credentials):
        (tmp_path / "known_hosts").write_text(credentials["known_hosts"])
        (tmp_path / "config").write_text(
            f"Host server\nHostName 127.0.0.1\nPort {url.rpartition(':')[2]}\nUser root\n"
            f"IdentityFile {tmp_path}/sshd/client\nUserKnownHostsFile {tmp_path}/known_hosts\n"
            "RequestTTY force\nRemoteCommand tmux\n"
        )
        (tmp_path / "ssh").write_text(
            f'#!/bin/sh\necho "$@" >>{tmp_path}/arguments\n'
            f'exec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n'
        )
        (tmp_path / "ssh").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        yield tmp_path / "known_hosts"


def run_steps(directory: Path, *scripts: str, upload: Path | None = None) -> list:
    """Connect, and return the output of each script or its error."""

    async def run() -> list:
        session = SshSession("server", directory / "socket")
        try:
            await session.connect(is_interactive=False)
            await session.become_root(None)
            assert (session.hostname, session.client_address) == ("127.0.0.1", "127.0.0.1")
            steps = (session.run(script, upload=upload) for script in scripts)
            return await asyncio.gather(*steps, return_exceptions=True)
        finally:
            await session.close()

    return asyncio.run(run())


def test_ssh_steps_get_uploads_report_failures_and_keep_secrets_out_of_arguments(
    known_hosts, tmp_path
):
    """Also if the user's configuration asks for a terminal and a command of its own."""
    (tmp_path / "upload").write_bytes(bytes(3_000_000))
    facts, size, failure = run_steps(
        tmp_path,
        "print_facts sh no-such-program",
        "wc -c # DRAY-1-SECRET",
        "step() { echo one; false; echo two; }; run_to_end step",
        upload=tmp_path / "upload",
    )
    assert parse_facts(facts).machine == platform.machine()
    assert parse_facts(facts).missing_programs == {"no-such-program"}
    assert set(parse_facts(facts).free_bytes) == {"/opt", "/var/lib"}
    assert size[-1] == "3000000"
    assert isinstance(failure, FailedPrecondition)
    assert failure.message.endswith("one")
    assert "SECRET" not in (tmp_path / "arguments").read_text()


def test_a_changed_or_unknown_host_key_is_refused_and_not_saved(known_hosts, tmp_path):
    """Neither a changed key nor an unknown one is accepted or saved."""
    name = known_hosts.read_text().split()[0]
    known_hosts.write_text(f"{name} {(tmp_path / 'sshd/client.pub').read_text()}")
    with pytest.raises(Unavailable, match="not the known one"):
        run_steps(tmp_path)
    known_hosts.write_text("")
    with pytest.raises(Unavailable, match="unknown"):
        run_steps(tmp_path)
    assert not known_hosts.read_text()


def test_output_of_login_scripts_is_dropped(known_hosts, tmp_path, monkeypatch):
    """Unless the step does not start: that is a failure, even with the status 0."""
    noise = "printf Welcome; echo warning >&2; "
    monkeypatch.setattr(ssh, "_RUN_INPUT", noise + ssh._RUN_INPUT)
    assert run_steps(tmp_path, "echo one; echo two >&2") == [("one", "two")]
    monkeypatch.setattr(ssh, "_RUN_INPUT", noise)
    (failure,) = run_steps(tmp_path, "true")
    assert "has not started: warning" in failure.message
