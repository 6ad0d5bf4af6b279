"""A sync fetches from a real OpenSSH server, and decrypts with the real sops."""

import os
import socket
import subprocess
from dataclasses import replace

import pytest

from dray.errors import Unavailable
from dray.model import ContentKind, EnvVar
from dray.scheduler.commands.contents import ProjectContentStore
from dray.views import SyncCredentials
from tests.contract.sync.rig import compose, fetch, sync_rig
from tests.lab import upstream
from tests.support.builders import a_key
from tests.support.servers.git import GitRemote

pytestmark = pytest.mark.timeout(600)  # the first test downloads the programs


@pytest.fixture
def ssh_port(tmp_path):
    """Run sshd on loopback, as a user `git` who exists only in its own namespaces."""
    # Not a recipe of `upstream`, which copies single programs: sshd needs its libraries.
    package = ("--override-channels", "--channel", "conda-forge", "openssh==10.2p1")
    subprocess.check_call(("micromamba", "create", "-qy", "-p", tmp_path / "openssh", *package))
    sshd = next(tmp_path.glob("openssh/*bin/sshd"))
    for name in ("host", "client", "other"):
        subprocess.check_call(("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", tmp_path / name))
    (tmp_path / "passwd").write_text(f"git::4242:4242::{tmp_path}:/bin/sh\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    (tmp_path / "config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {tmp_path}/host\nPidFile none\nStrictModes no\n"
        "AuthorizedKeysFile client.pub\nAuthenticationMethods publickey\n"
    )
    script = "mount --bind passwd /etc/passwd && "
    script += f"exec unshare --map-user=4242 --map-group=4242 {sshd} -Def config"
    command = ("unshare", "--mount", "sh", "-c", script)
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert "listening" in server.stderr.readline()
            yield port
        finally:
            server.terminate()


def test_an_ssh_fetch_fails_with_a_wrong_host_key_or_client_key(tmp_path, ssh_port):
    """The host key is found by name, also when the connection is pinned to an address."""
    remote = GitRemote(tmp_path / "shop")
    commit, url = remote.commit({"a": "b"}), f"ssh://git@localhost:{ssh_port}{remote.directory}"
    known, wrong = (
        f"[localhost]:{ssh_port} {(tmp_path / name).read_text()}"
        for name in ("host.pub", "other.pub")
    )
    credentials = SyncCredentials(ssh_key=(tmp_path / "client").read_text(), known_hosts=known)
    assert fetch(tmp_path, url, credentials).commit == commit
    assert fetch(tmp_path, url, credentials, ["localhost"]).commit == commit
    with pytest.raises(Unavailable, match="--known-hosts"):
        fetch(tmp_path, url, replace(credentials, known_hosts=wrong))
    with pytest.raises(Unavailable, match="Permission denied"):
        fetch(tmp_path, url, replace(credentials, ssh_key=(tmp_path / "other").read_text()))


@pytest.fixture
def encrypted_remote(tmp_path, monkeypatch):
    """Return a repository with an encrypted secret and env file, and their key."""
    monkeypatch.setenv("PATH", str(upstream.build("sops-3.13")), prepend=os.pathsep)
    key = subprocess.check_output("age-keygen", text=True)
    recipient = subprocess.check_output(("age-keygen", "-y"), input=key, text=True).strip()
    remote = GitRemote(tmp_path / "shop")
    for name in ("pw", "web.env"):
        (remote.directory / name).write_text("A=7\n")
        subprocess.check_call(("sops", "-e", "-i", "--age", recipient, remote.directory / name))
    return remote, key


async def test_a_sync_decrypts_files_with_the_real_sops(encrypted_remote):
    """For interpolation, a service's environment, and a secret."""
    remote, key = encrypted_remote
    files = compose(
        "$A", env_file="web.env", secrets=["pw"], top={"secrets": {"pw": {"file": "pw"}}}
    )
    async with sync_rig(remote) as rig:
        sync = await rig.add(files, "", SyncCredentials(age_key=key), env_files=("web.env",))
        assert (sync.problems, rig.images) == ((), {"web": "app:7"})
        container = rig.snapshot.services[a_key("web")].spec.task.container
        assert container.environment == (EnvVar("A", "7"),)
        contents = ProjectContentStore(rig.made.first.environment)
        assert await contents.read_content("shop", ContentKind.SECRET, "pw") == b"A=7\n"
