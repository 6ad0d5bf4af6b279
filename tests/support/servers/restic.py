"""Provides restic repositories, and servers on loopback that hold them."""

import asyncio
import base64
import contextlib
import datetime
import hashlib
import json
import os
import socket
import subprocess
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from dray.bundle.builder.go_programs import build_go_programs
from dray.bundle.builder.go_toolchain import find_local_platform
from dray.bundle.builder.workspace import Workspace
from dray.errors import DrayError
from dray.restic.access import RepositoryAccess
from dray.restic.repository import Repository

PASSWORD = "correct horse 7"
TAGS = ("dray", "volume=shop/db")
TUNNEL = ("rclone", "--config=/dev/null", "serve", "restic", "--stdio")
S3_KEYS = {"s3_access_key": "access-1", "s3_secret_key": "secret-1"}
_S3_PORT = 23_810  # and the next three; SeaweedFS also listens 10,000 above each
_MASTER_KEY = bytes(range(48)) + bytes([4] * 16)  # AES key, then the MAC's k and r


def build_bundled_restic() -> Path:
    """Return the directory with the bundle's restic; the first call compiles it."""
    modules = build_go_programs(Workspace(os.environ, print), find_local_platform()[1])
    return next(path.parent for module in modules for path in module.glob("bin/restic"))


def create_repository(directory: Path, password: str = PASSWORD) -> Path:
    """Write an empty repository whose key opens at once; restic's own keys take 0.5 s."""
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (directory / name).mkdir(parents=True)
    salt = os.urandom(64)
    user_key = hashlib.scrypt(password.encode(), salt=salt, n=16, r=1, p=1, dklen=64)
    mac = {"k": _encode(_MASTER_KEY[32:48]), "r": _encode(_MASTER_KEY[48:])}
    data = _encrypt(user_key, {"mac": mac, "encrypt": _encode(_MASTER_KEY[:32])})
    key = {"kdf": "scrypt", "N": 16, "r": 1, "p": 1, "salt": _encode(salt), "data": _encode(data)}
    _store(directory / "keys", json.dumps(key).encode())
    config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": "25b468838dcb75"}
    (directory / "config").write_bytes(_encrypt(_MASTER_KEY, config))
    return directory


def write_lock(repository: Path, host: str, process_id: int, *, age_s=0, is_exclusive=True) -> Path:
    """Add a lock to a repository of `create_repository`."""
    time = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=age_s)
    lock = {"time": time.isoformat(), "exclusive": is_exclusive, "hostname": host}
    lock |= {"username": "ann", "pid": process_id}
    return _store(repository / "locks", _encrypt(_MASTER_KEY, lock))


def write_snapshot(repository: Path, unix_s: float) -> str:
    """Add a snapshot without data to a repository of `create_repository`; return its id."""
    time = datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
    snapshot = {"time": time.isoformat(), "tree": "0" * 64, "paths": ["/data"]}
    return _store(repository / "snapshots", _encrypt(_MASTER_KEY, snapshot)).name


def write_tree(repository: Path, entries: list[dict]) -> str:
    """Add a snapshot of arbitrary entries without content; a directory has its own `entries`."""
    pack, blobs = bytearray(), []

    def add_tree(nodes: list[dict]) -> str:
        tree = {
            "nodes": [
                {"mode": 0o700, "content": [], **node}
                | ({"subtree": add_tree(node["entries"])} if "entries" in node else {})
                for node in nodes
            ]
        }
        tree_id = hashlib.sha256(json.dumps(tree).encode()).hexdigest()
        blob = _encrypt(_MASTER_KEY, tree)
        blobs.append({"id": tree_id, "type": "tree", "offset": len(pack), "length": len(blob)})
        pack.extend(blob)
        return tree_id

    snapshot = {"time": "2026-01-01T00:00:00Z", "tree": add_tree(entries), "paths": ["/data"]}
    directory = repository / "data" / hashlib.sha256(pack).hexdigest()[:2]
    directory.mkdir(exist_ok=True)
    index = {"packs": [{"id": _store(directory, bytes(pack)).name, "blobs": blobs}]}
    _store(repository / "index", _encrypt(_MASTER_KEY, index))
    return _store(repository / "snapshots", _encrypt(_MASTER_KEY, snapshot)).name


def _encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _store(directory: Path, data: bytes) -> Path:
    path = directory / hashlib.sha256(data).hexdigest()
    path.write_bytes(data)
    return path


def _encrypt(key: bytes, value: object) -> bytes:
    """Encrypt with AES-256-CTR and Poly1305-AES, as restic's design document describes."""
    nonce = os.urandom(16)
    plain = json.dumps(value).encode()
    data = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(plain)
    mask = Cipher(algorithms.AES(key[32:48]), modes.CTR(nonce)).encryptor().update(bytes(16))
    return nonce + data + Poly1305.generate_tag(key[48:] + mask, data)


def open_repository(tmp_path: Path, url: object, password=PASSWORD, **credentials) -> Repository:
    """Return a repository whose work directory is in `tmp_path`."""
    return Repository(RepositoryAccess(str(url), password, **credentials), tmp_path / "work")


async def back_up(repository: Repository, directory: Path, **options):
    """Back up with default tags, host and time."""
    defaults = {"tags": TAGS, "host": "host1", "unix_s": 1.7e9, "on_progress": lambda *_: None}
    return await repository.back_up(str(directory), **defaults | options)


async def restore(repository: Repository, snapshot_id: str, parent: Path) -> Path:
    """Restore into a directory, which is created if it is missing."""
    await asyncio.to_thread(parent.mkdir, exist_ok=True)
    return Path(await repository.restore(snapshot_id, str(parent), on_progress=lambda *_: None))


def run(coroutine):
    """Run a call of the adapter on an event loop of its own."""
    return asyncio.run(coroutine)


def fail(coroutine, reason: str | None) -> DrayError:
    """Run a call that must fail for a reason, and return its error."""
    try:
        run(coroutine)
    except DrayError as error:
        caught = error
    else:
        raise AssertionError(f"it did not fail with {reason}")
    assert caught.context.get("reason") == reason, str(caught)
    assert PASSWORD not in str(caught)
    return caught


def find_free_port() -> int:
    """Return a port of loopback on which nothing listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextlib.contextmanager
def mount_tmpfs(directory: Path, size: str):
    """Mount a small file system."""
    directory.mkdir()
    subprocess.run(("mount", "-t", "tmpfs", "-o", f"size={size}", "none", directory), check=True)
    try:
        yield directory
    finally:
        subprocess.run(("umount", directory), check=True)


@contextlib.contextmanager
def run_sshd(directory: Path):
    """Run an SFTP server; yield its URL without a path, and the credentials for it."""
    directory.mkdir()
    for name in ("host", "client"):
        subprocess.check_call(("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", directory / name))
    port = find_free_port()
    (directory / "config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {directory}/host\nPidFile none\nStrictModes no\n"
        f"AuthorizedKeysFile {directory}/client.pub\nAuthenticationMethods publickey\n"
        "Subsystem sftp internal-sftp\nKexAlgorithms curve25519-sha256\n"
    )
    # In its own namespaces, so that its sessions end with it and /run stays unchanged.
    script = "mount -t tmpfs none /run && mkdir /run/sshd && exec /usr/sbin/sshd -Def config"
    command = ("unshare", "--mount", "--pid", "--kill-child", "sh", "-c", script)
    with subprocess.Popen(command, cwd=directory, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert "listening" in server.stderr.readline()
            credentials = {
                "ssh_key": (directory / "client").read_text(),
                "known_hosts": f"[127.0.0.1]:{port} {(directory / 'host.pub').read_text()}",
            }
            yield f"sftp://root@127.0.0.1:{port}", credentials
        finally:
            children = Path(f"/proc/{server.pid}/task/{server.pid}/children")
            for process_id in children.read_text().split():
                os.kill(int(process_id), 9)
            server.wait(10)


@contextlib.contextmanager
def run_s3_server(weed: Path, directory: Path):
    """Run SeaweedFS on loopback; yield the URL of a bucket that `S3_KEYS` open."""
    login = {"accessKey": S3_KEYS["s3_access_key"], "secretKey": S3_KEYS["s3_secret_key"]}
    identity = {"name": "dray", "credentials": [login], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = (
        "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
        f"-master.port={_S3_PORT} -volume.port={_S3_PORT + 1} "
        f"-filer.port={_S3_PORT + 2} -s3.port={_S3_PORT + 3} "
        "-s3 -s3.port.iceberg=0 -s3.config=s3.json -master.volumeSizeLimitMB=16 -volume.max=50"
    )
    command = (weed, *options.split())
    with subprocess.Popen(command, cwd=directory, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("Start Seaweed S3 API" in line for line in server.stderr)
            yield f"s3:http://127.0.0.1:{_S3_PORT + 3}/bucket"
        finally:
            server.kill()
