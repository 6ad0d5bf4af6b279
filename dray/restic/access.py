"""Turns a repository's URL and credentials into restic's options and environment."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.errors import InvalidRequest
from dray.restic.location import Location, LocationKind, parse_sftp_server
from dray.utils.memory_files import share_in_memory

_PROXY_VARIABLES: Final = frozenset({"http_proxy", "https_proxy", "no_proxy"})
_SSH_OPTIONS: Final = {
    "BatchMode": "yes",
    "CheckHostIP": "no",
    "ConnectTimeout": "30",
    "GlobalKnownHostsFile": os.devnull,
    "IdentitiesOnly": "yes",
    "IdentityAgent": "none",
    "LogLevel": "ERROR",
    "PreferredAuthentications": "publickey",
    "ServerAliveCountMax": "4",
    "ServerAliveInterval": "15",
    "StrictHostKeyChecking": "yes",
    "UpdateHostKeys": "no",
}


@dataclass(frozen=True, slots=True)
class RepositoryAccess:
    """A repository's URL and credentials.

    Attributes:
        url: As `parse_location` takes it.
        password: Opens the repository. restic ignores white space at its ends.
        s3_access_key: Without keys, restic asks for those of the cloud instance's role.
        s3_region: Empty to ask the server.
        ca_certificates: PEM text, trusted instead of the system's CAs.
        ssh_key: The text of a private key without a passphrase.
        known_hosts: The ssh server's host keys; no other key is accepted.
        tunnel_command: For a node:// URL: a command that acts as `rclone serve restic --stdio`.
            It gets the directory as one more argument. Empty on the node that has the directory.
    """

    url: str
    password: str = field(repr=False)
    s3_access_key: str = field(default="", repr=False)
    s3_secret_key: str = field(default="", repr=False)
    s3_region: str = ""
    ca_certificates: str = field(default="", repr=False)
    ssh_key: str = field(default="", repr=False)
    known_hosts: str = field(default="", repr=False)
    tunnel_command: tuple[str, ...] = field(default=(), repr=False)


@dataclass(slots=True)
class Invocation:
    """The options, environment and secret files of one run of restic.

    Attributes:
        options: restic's global options.
        environment: Its whole environment.
        ssh_options: For an SFTP target, the options that ssh and sftp have in common.
        ssh_log: The path of ssh's messages; restic 0.14 loses them if ssh exits at once.
        files: Keeps the secret files open; the caller closes it.
    """

    options: list[str]
    environment: dict[str, str] = field(repr=False)
    ssh_options: list[str] = field(default_factory=list)
    ssh_log: str = ""
    files: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def share_secret(self, text: str) -> str:
        """Return a path at which child processes can read a text that vanishes with this one."""
        return share_in_memory(text, self.files)


def prepare_invocation(
    access: RepositoryAccess, location: Location, work_directory: Path
) -> Invocation:
    """Create the work directory and the secret files for one run; blocks.

    Raises:
        InvalidRequest: Credentials are missing.
        OSError: The work directory cannot be created.
    """
    _check_credentials(access, location)
    work_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    (work_directory / "tmp").mkdir(mode=0o700, exist_ok=True)
    is_local = location.path and not (location.node and access.tunnel_command)
    inherited = os.environ.items()  # noqa: TID251 - passed on, not a setting of dray
    invocation = Invocation(
        [f"--repo={location.path if is_local else location.repository}"],
        {
            **{name: text for name, text in inherited if name.lower() in _PROXY_VARIABLES},
            "PATH": os.pathsep.join(os.get_exec_path()),
            "HOME": str(work_directory),  # or restic would find root's ~/.aws
            "TMPDIR": str(work_directory / "tmp"),
            "TZ": "UTC",  # the zone of --time
            "RESTIC_PROGRESS_FPS": "1",
        },
    )
    with contextlib.ExitStack() as on_failure:
        on_failure.enter_context(invocation.files)
        invocation.options.append(f"--password-file={invocation.share_secret(access.password)}")
        if location.kind is LocationKind.S3:
            _configure_s3(invocation, access)
        elif location.kind is LocationKind.SFTP:
            _configure_sftp(invocation, access)
        elif not is_local:
            program = _format_command_option("rclone.program", access.tunnel_command)
            invocation.options += (program, "--option=rclone.args=")
        on_failure.pop_all()
    return invocation


def _check_credentials(access: RepositoryAccess, location: Location) -> None:
    if not access.password.strip():
        raise InvalidRequest("the passphrase is empty", hint="give it with --passphrase-file")
    if bool(access.s3_access_key) != bool(access.s3_secret_key):
        raise InvalidRequest(
            "one of the two S3 keys is missing", hint="give both with --s3-credentials-file"
        )
    if location.kind is LocationKind.SFTP and not (access.ssh_key and access.known_hosts):
        raise InvalidRequest(
            "an SFTP target needs a private key and the server's host key",
            hint="give them with --ssh-key-file and --known-hosts-file",
        )


def _configure_s3(invocation: Invocation, access: RepositoryAccess) -> None:
    variables = {
        "AWS_ACCESS_KEY_ID": access.s3_access_key,
        "AWS_SECRET_ACCESS_KEY": access.s3_secret_key,
        "AWS_DEFAULT_REGION": access.s3_region,
    }
    invocation.environment |= {name: text for name, text in variables.items() if text}
    if access.ca_certificates:
        invocation.options.append(f"--cacert={invocation.share_secret(access.ca_certificates)}")


def _configure_sftp(invocation: Invocation, access: RepositoryAccess) -> None:
    server = parse_sftp_server(access.url)
    settings = _SSH_OPTIONS | {
        # Not -i, which falls back to root's own keys if the file cannot be read.
        "IdentityFile": invocation.share_secret(access.ssh_key.strip()),
        "UserKnownHostsFile": invocation.share_secret(access.known_hosts),
        "Port": str(server.port),
        "User": server.user,
    }
    invocation.ssh_options += ("-F", os.devnull)
    invocation.ssh_options += (f"-o{name}={value}" for name, value in settings.items())
    invocation.ssh_log = invocation.share_secret("")
    command = (
        "ssh",
        "-E",
        invocation.ssh_log,
        *invocation.ssh_options,
        "-s",
        "--",
        server.host,
        "sftp",
    )
    invocation.options.append(_format_command_option("sftp.command", command))


def _format_command_option(name: str, command: Sequence[str]) -> str:
    """Quote a command twice: restic reads the option as CSV, then splits it at quotes."""
    words = []
    for word in command:
        quote = '"' if "'" in word else "'"
        if not word or quote in word or "\\" in word:  # restic's splitter has no escapes
            raise InvalidRequest(f"restic cannot pass the argument {word!r} to {command[0]}")
        words.append(f"{quote}{word}{quote}")
    value = " ".join(words).replace('"', '""')
    return f'--option="{name}={value}"'
