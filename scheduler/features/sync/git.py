"""Fetches a branch with the `git` program, isolated from the manager and within limits.

Git gets an empty environment and no configuration of the host. Nothing is checked out, so no hook,
filter, submodule or symbolic link of a repository takes effect. All calls block.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from dray.addresses import is_ip
from dray.deploy.git_commit import LOG_OPTIONS
from dray.errors import DrayError, FailedPrecondition, NotFound, ResourceExhausted, Unavailable
from dray.machine.core.capabilities import CAPABILITIES, Use, list_programs
from dray.machine.os_release import describe_remedy
from dray.scheduler.features.sync.core.forges import encode_login
from dray.scheduler.features.sync.core.remote import Remote, Transport, parse_remote
from dray.scheduler.features.sync.core.rights import check_addresses
from dray.scheduler.features.sync.core.tree import (
    CommitFiles,
    parse_listing,
    select_files,
    split_blobs,
)
from dray.scheduler.planning.scaling.metric_values import is_host_allowed
from dray.utils.memory_files import open_memory_file, share_in_memory
from dray.utils.priority import wrap_as_helper
from dray.utils.programs import run_program, start_program, wait_for_exit
from dray.views import SyncCredentials, SyncSpec

_FETCHED_REF: Final = "refs/heads/fetched"
_HEAD_PATTERN: Final = re.compile(
    r"^([0-9a-f]{40,64})\trefs/heads/([^\s~^:?*\[\\]{1,255})$", re.MULTILINE
)
_ANCESTORS_MAX: Final = 100
_OUTPUT_BYTES_MAX: Final = 16_777_216
_ERROR_BYTES_MAX: Final = 262_144
_CANCEL_POLL_INTERVAL_S: Final = 0.1
# How `timeout` exits after SIGTERM, after GNU's SIGKILL, and after uutils' SIGKILL.
_TIMEOUT_STATUSES: Final = (124, -signal.SIGKILL, 128 + signal.SIGKILL)
_SSH_PORT: Final = 22
_RESOLVE_SETTING: Final = "http.curloptResolve"
_SETTINGS: Final = {
    "core.hooksPath": os.devnull,
    "core.packedGitWindowSize": "16m",
    "fetch.unpackLimit": "1",  # one pack file, which the limit on file size then bounds
    "gc.auto": "0",
    "http.followRedirects": "false",  # would pass the password on, and avoid `check_addresses`
    "maintenance.auto": "false",
    "pack.threads": "1",
}
_TOO_FULL_MESSAGE: Final = "the leader's disk is too full to fetch the commit"
_CA_HINT: Final = "if the server has a private CA, pass it with --git-ca"
_HINT_BY_ERROR: Final = {
    "server certificate verification failed": _CA_HINT,  # GnuTLS
    "server verification failed": _CA_HINT,  # GnuTLS, newer curl
    "SSL certificate": _CA_HINT,  # OpenSSL
    "could not read Username": "the server wants another login: see --password-file",
    "Host key verification failed": "the server's host key is not in --known-hosts",
    "returned error: 30": "redirects are not followed: use the final URL, usually with .git",
}


@dataclass(frozen=True, slots=True)
class GitLimits:
    """The limits of one git command; `pack_bytes_max` bounds a commit's compressed files."""

    timeout_s: float = 20.0
    fetch_timeout_s: float = 300.0
    pack_bytes_max: int = 1_000_000_000
    context_bytes_max: int = 2_000_000_000  # of the files that go to a node for a build
    memory_bytes_max: int = 1_073_741_824
    free_bytes_min: int = 500_000_000  # that a fetch leaves: etcd may share the disk


def check_programs(remote: Remote) -> None:
    """Raise FailedPrecondition if a program that is needed for a remote is missing."""
    ssh = (Use.SSH_SYNC,) if remote.transport is Transport.SSH else ()
    for program in list_programs(Use.SYNC, *ssh):
        if shutil.which(program) is None:
            raise FailedPrecondition(
                f"the program {program} is not installed on the leader",
                hint=f"on every manager: {describe_remedy(program)}",
            )


@contextlib.contextmanager
def open_repository(
    spec: SyncSpec,
    credentials: SyncCredentials,
    *,
    allowed_hosts: Sequence[str] | None,
    parent: Path,
    limits: GitLimits,
    cancelled: threading.Event,
) -> Iterator[Repository]:
    """Give access to a branch; whatever was fetched is deleted afterwards.

    Args:
        credentials: The only credentials that git gets.
        allowed_hosts: The private servers that may be contacted; None: all.
        parent: Where the temporary repository is created.
        cancelled: Kills the running command when it is set.
    """
    remote = parse_remote(spec.url)
    check_programs(remote)
    addresses = [] if allowed_hosts is None else resolve_host(remote, allowed_hosts)
    try:
        with contextlib.ExitStack() as stack:
            parent.mkdir(mode=0o700, exist_ok=True)
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=parent))
            configure = _configure_ssh if remote.transport is Transport.SSH else _configure_http
            settings = {**_SETTINGS, **configure(remote, credentials, addresses, stack)}
            if _RESOLVE_SETTING in settings and not is_host_allowed(
                remote.host, allowed_hosts or ()
            ):
                _check_resolve_setting(remote, limits)
            environment = _build_environment(remote, os.path.abspath(directory), settings)
            secrets = (encode_login(credentials), credentials.password)
            yield Repository(spec, environment, secrets, limits, cancelled)
    except OSError as error:
        raise Unavailable(f"the leader cannot run git: {error.strerror}") from error


class Repository:
    """A temporary bare repository for one remote branch. Its methods raise DrayErrors."""

    def __init__(
        self,
        spec: SyncSpec,
        environment: Mapping[str, str],
        secrets: Sequence[str],
        limits: GitLimits,
        cancelled: threading.Event,
    ) -> None:
        """Run git with `environment`, and remove `secrets` from its messages."""
        self._spec = spec
        self._ref = f"refs/heads/{spec.branch}"
        self._environment = environment
        self._secrets = secrets
        self._limits = limits
        self._cancelled = cancelled

    def read_head(self) -> str:
        """Return the branch's commit, without fetching it."""
        return self.list_heads(self._ref)[self._spec.branch]

    def list_heads(self, *refs: str) -> dict[str, str]:
        """Return the commits of some or all branches, by name; a pull request is no branch.

        Raises:
            NotFound: The sync's own branch is missing, so the listing proves nothing.
        """
        listing = self._run("ls-remote", "--heads", "--", self._spec.url, *refs)
        lines = _HEAD_PATTERN.findall(listing.decode(errors="surrogateescape"))
        heads = {name: commit for commit, name in lines if name.isprintable()}
        if self._spec.branch not in heads:
            raise NotFound(f"the repository has no branch {self._spec.branch}")
        return heads

    def read_commit_times(self, heads: Mapping[str, str]) -> dict[str, float]:
        """Return when the newest commit of each of some branches was made."""
        refspecs = [f"+refs/heads/{name}:refs/heads/{name}" for name in heads]
        self._fetch(next(iter(heads.values())), 1, refspecs)
        listing = self._run("for-each-ref", "--format=%(refname:lstrip=2) %(committerdate:unix)")
        lines = (line.rpartition(" ") for line in listing.decode(errors="replace").splitlines())
        return {name: float(time) for name, _, time in lines if time.isdecimal()}

    def fetch_files(self, head: str, keep_as: Path | None = None) -> CommitFiles:
        """Fetch the branch without history; its commit may be newer than `head` by now.

        Args:
            keep_as: The repository is moved there, for builds. It has no credentials.
        """
        self._fetch(head, depth=1)
        log = self._run("log", *LOG_OPTIONS, f"{_FETCHED_REF}^{{commit}}", "--")
        commit, _, subject = log.decode(errors="replace").partition(" ")
        listed = parse_listing(self._run("ls-tree", "-rlz", commit))
        entries, omitted = select_files(listed, self._spec)
        blob_ids = "".join(f"{entry.blob_id}\n" for entry in entries).encode()
        files, unusable = split_blobs(entries, self._run("cat-file", "--batch", stdin=blob_ids))
        if keep_as is not None:
            os.rename(self._environment["GIT_DIR"], keep_as)
        return CommitFiles(commit, files, omitted | unusable, subject, listed)

    def is_fast_forward(self, old: str, new: str) -> bool:
        """Return whether `old` is known to be a recent ancestor of `new`."""
        try:
            self._fetch(new, depth=_ANCESTORS_MAX)
        except ResourceExhausted:
            return False
        return old.encode() in self._run("rev-list", new).split()

    def _fetch(self, head: str, depth: int, refspecs: Sequence[str] = ()) -> None:
        bytes_max = min(self._measure_spare_bytes(), self._limits.pack_bytes_max)
        object_format = "sha1" if len(head) == 40 else "sha256"
        self._run("init", "--quiet", "--bare", "--template=", f"--object-format={object_format}")
        options = ("--quiet", "--no-tags", "--no-recurse-submodules", f"--depth={depth}")
        try:
            self._run(
                "fetch",
                *options,
                "--",
                self._spec.url,
                *(refspecs or [f"+{self._ref}:{_FETCHED_REF}"]),
                bytes_max=bytes_max,
            )
        except DrayError:
            packs = Path(self._environment["GIT_DIR"], "objects", "pack").glob("*")
            if any(pack.stat().st_size >= bytes_max for pack in packs):
                if bytes_max < self._limits.pack_bytes_max:
                    raise Unavailable(_TOO_FULL_MESSAGE) from None
                raise ResourceExhausted(
                    f"the commit's files exceed {self._limits.pack_bytes_max:,} bytes",
                    hint="keep the Compose files in a smaller repository or branch",
                ) from None
            raise

    def _measure_spare_bytes(self) -> int:
        """Return how much a fetch may write; raise Unavailable if that is nothing."""
        free_bytes = shutil.disk_usage(self._environment["HOME"]).free
        if free_bytes <= self._limits.free_bytes_min:
            raise Unavailable(_TOO_FULL_MESSAGE)
        return free_bytes - self._limits.free_bytes_min

    def _run(
        self, command: str, *arguments: str, stdin: bytes = b"", bytes_max: int = _OUTPUT_BYTES_MAX
    ) -> bytes:
        limits, is_fetch = self._limits, command == "fetch"
        timeout_s = limits.fetch_timeout_s if is_fetch else limits.timeout_s
        argv = (  # enforced by programs, so that the limits hold even if the scheduler is killed
            # SIGTERM comes first, because uutils' timeout cannot send SIGKILL to git's children.
            *("timeout", "--kill-after=1", str(timeout_s)),
            *("prlimit", f"--fsize={bytes_max}", f"--data={limits.memory_bytes_max}", "--core=0"),
            *("git", command, *arguments),
        )
        with (
            open_memory_file(stdin) as source,
            open_memory_file() as output,
            open_memory_file() as errors,
        ):
            status = self._run_process_group(argv, source, output, errors, is_fetch=is_fetch)
            output.seek(0)
            errors.seek(0)
            if not status:
                return output.read()
            message = errors.read(_ERROR_BYTES_MAX).decode(errors="replace")
        if status in _TIMEOUT_STATUSES:
            raise Unavailable(f"git {command} timed out after {timeout_s:g} s")
        if status == -signal.SIGXFSZ:
            raise ResourceExhausted(f"git {command} printed more than {bytes_max:,} bytes")
        for secret in filter(None, self._secrets):
            message = message.replace(secret, "***")
        hint = next((hint for text, hint in _HINT_BY_ERROR.items() if text in message), "")
        lines = message.partition("fatal: Could not read from remote")[0].strip().splitlines()
        reason = " ".join(lines[-2:]) or f"exit status {status}"
        raise Unavailable(f"git {command} failed: {reason}", hint=hint)

    def _run_process_group(
        self,
        argv: Sequence[str],
        source: IO[bytes],
        output: IO[bytes],
        errors: IO[bytes],
        *,
        is_fetch: bool,
    ) -> int:
        with start_program(
            wrap_as_helper(argv),
            stdin=source,
            stdout=output,
            stderr=errors,
            env=self._environment,
            cwd=self._environment["HOME"],
            start_new_session=True,
        ) as process:
            try:
                while not self._cancelled.is_set():
                    if is_fetch:  # other syncs fetch into the same space
                        self._measure_spare_bytes()
                    if wait_for_exit(process, _CANCEL_POLL_INTERVAL_S):
                        return process.returncode
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)
        raise Unavailable("the sync was stopped")


def resolve_host(remote: Remote, allowed_hosts: Sequence[str] | None) -> list[str]:
    """Return the checked addresses of a server; a caller must use these: DNS may change."""
    try:
        results = socket.getaddrinfo(remote.host, remote.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise Unavailable(f"cannot resolve {remote.host}: {error}") from error
    addresses = [str(result[4][0]) for result in results]
    if allowed_hosts is not None:
        check_addresses(remote.host, addresses, allowed_hosts)
    return addresses


def _check_resolve_setting(remote: Remote, limits: GitLimits) -> None:
    """Refuse a git that would ignore the checked addresses, and resolve the name again."""
    environment = {"PATH": os.pathsep.join(os.get_exec_path())}
    probe = CAPABILITIES["git's http.curloptResolve"].probe
    assert probe is not None
    # Not `Prober`, which lets a probe without a result pass.
    known = run_program(probe.argv, timeout_s=limits.timeout_s, env=environment, cwd="/")
    if probe.output not in known.text:
        raise FailedPrecondition(
            f"the leader's git is too old to be restricted to the addresses of {remote.host}",
            hint="use an ssh URL; or an admin can install git 2.37 on every manager, or allow the "
            "host with the scheduler setting sync_hosts",
        )


def _build_environment(
    remote: Remote, directory: str, settings: Mapping[str, str]
) -> dict[str, str]:
    environment = {
        "PATH": os.pathsep.join(os.get_exec_path()),
        "HOME": directory,
        "GIT_DIR": os.path.join(directory, "repository"),
        "GIT_ALLOW_PROTOCOL": remote.transport.value,
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_CONFIG_COUNT": str(len(settings)),
    }
    for index, (key, value) in enumerate(settings.items()):
        environment |= {f"GIT_CONFIG_KEY_{index}": key, f"GIT_CONFIG_VALUE_{index}": value}
    return environment


def _configure_http(
    remote: Remote, credentials: SyncCredentials, addresses: list[str], stack: contextlib.ExitStack
) -> dict[str, str]:
    settings = {}
    if credentials.password:
        settings["http.extraHeader"] = f"Authorization: Basic {encode_login(credentials)}"
    if credentials.ca_certificates:
        settings["http.sslCAInfo"] = share_in_memory(credentials.ca_certificates.strip(), stack)
    if addresses and not is_ip(remote.host):
        listed = ",".join(f"[{address}]" if ":" in address else address for address in addresses)
        settings[_RESOLVE_SETTING] = f"{remote.host}:{remote.port}:{listed}"
    return settings


def _configure_ssh(
    remote: Remote, credentials: SyncCredentials, addresses: list[str], stack: contextlib.ExitStack
) -> dict[str, str]:
    options = {
        "BatchMode": "yes",
        "CheckHostIP": "no",
        "GlobalKnownHostsFile": os.devnull,
        "IdentitiesOnly": "yes",
        "IdentityAgent": "none",
        # Not -i, which falls back to the manager's own keys if the file cannot be read.
        "IdentityFile": share_in_memory(credentials.ssh_key.strip(), stack),
        "PreferredAuthentications": "publickey",
        "StrictHostKeyChecking": "yes",
        "UpdateHostKeys": "no",
        "UserKnownHostsFile": share_in_memory(credentials.known_hosts.strip(), stack),
    }
    if addresses:
        alias = remote.host if remote.port == _SSH_PORT else f"[{remote.host}]:{remote.port}"
        options |= {"HostName": addresses[0], "HostKeyAlias": alias}
    flags = (f"-o{name}={value}" for name, value in options.items())
    return {"core.sshCommand": shlex.join(("ssh", "-F", os.devnull, *flags))}
