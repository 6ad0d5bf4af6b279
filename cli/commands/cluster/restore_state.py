"""Restore a cluster on this host from a backup file or a backup target. Run it as root.

Stop the schedulers and etcd of all managers first; containers keep running. This host then has the
cluster's only etcd member, and its previous data is in /var/lib/dray/manager.before-restore. Join
the other managers again afterwards.

An automatic backup needs no passphrase on the manager that made it. With --from, the backup is
fetched with restic, and needs the target's passphrase; node://NODE/DIRECTORY is then that directory
on this host.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.addresses import is_ip
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.access.backup_credentials import (
    add_target_flags,
    list_target_flags,
    read_target_access,
)
from dray.cli.workflows.access.secret_input import add_passphrase_flag, read_passphrase
from dray.errors import NotFound, UsageError

if TYPE_CHECKING:
    from dray.host.store.encryption import BackupSecret
    from dray.restic.snapshots import Snapshot


EXAMPLES = {
    "dray cluster restore-state cluster.backup": "restore the cluster on this host",
    "dray cluster restore-state --from s3://backups/dray": "use a target's newest backup",
}

_CLUSTER_TAGS: Final = ("dray", "kind=cluster")
_LISTED_BACKUPS_MAX: Final = 5  # for each cluster


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "file", metavar="FILE", nargs="?", help="a file made by `dray cluster save-state`"
    )
    parser.add_argument(
        "--from", dest="url", metavar="URL", help="fetch the backup from this backup target"
    )
    parser.add_argument(
        "--at",
        metavar="TIME",
        help="with --from: the newest backup up to this time (2h, 2026-01-31, 2026-01-31T15:04), "
        "or a backup's id (default: latest)",
    )
    parser.add_argument(
        "--address",
        metavar="IP",
        help="address at which the other nodes reach this one (default: as before)",
    )
    parser.add_argument(
        "--name", help="name of this manager (default: as before, or its host name)"
    )
    add_passphrase_flag(parser)
    parser.add_argument(
        "--key-file",
        metavar="PATH",
        help="file with the key of a backup without a passphrase (default: this manager's "
        "own secrets key)",
    )
    add_target_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Restore the cluster, and print the next steps."""
    import socket
    import tempfile

    from dray.cli.views.text import format_timestamp
    from dray.host.layout import HostLayout
    from dray.host.store.restore import restore_backup
    from dray.host.store.settings import read_member_name_and_address
    from dray.names import dns_label

    _check_source(args)
    layout = HostLayout()
    name, address = read_member_name_and_address(layout)
    name = args.name or name or dns_label(socket.gethostname().partition(".")[0]) or "manager"
    address = args.address or address
    if not is_ip(address):
        raise UsageError("this host has no address yet", hint="give its IP with --address")
    secret: BackupSecret
    with contextlib.ExitStack() as stack:
        if args.url is None:
            path = Path(args.file)
            secret = _read_secret(args, path, layout.secrets_key_file)
        else:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="dray-restore-"))
            path, secret = _fetch_backup(args, context, Path(directory))
        restored = restore_backup(
            path, secret, layout, name=name, address=address, now_unix_s=context.unix_s()
        )
    made = format_timestamp(restored.backup_created_unix_s)
    print(f"the cluster is restored as it was at {made}", file=context.out)
    context.warn(
        "warning: users, nodes, tokens and keys that were revoked since then are valid again; "
        "revoke them once the cluster runs"
    )
    if restored.previous_data_directory is not None:
        context.warn(f"the previous data of this host is in {restored.previous_data_directory}")
    return ExitCode.CONVERGED


def _check_source(args: argparse.Namespace) -> None:
    if (args.file is None) == (args.url is None):
        raise UsageError("give either a backup file or --from URL")
    if args.url is not None:
        if args.key_file is not None:
            raise UsageError("--key-file does not apply to --from", hint="use --passphrase-file")
    elif flags := ["--at"] if args.at is not None else list_target_flags(args):
        raise UsageError(f"{flags[0]} needs --from URL")


def _read_secret(args: argparse.Namespace, path: Path, own_key_file: Path) -> BackupSecret:

    from dray.host.store.backup import read_key_file
    from dray.host.store.encryption import is_encrypted_with_key

    with path.open("rb") as file:
        has_key = is_encrypted_with_key(file, str(path))
    if not has_key:
        return read_passphrase(args.passphrase_file, is_new=False)
    if args.key_file is None and not own_key_file.exists():
        return {}  # decryption then fails and names the key that it needs
    return read_key_file(Path(args.key_file or own_key_file))


def _fetch_backup(args: argparse.Namespace, context: Context, directory: Path) -> tuple[Path, str]:
    """Download the chosen backup into a directory; return the file and its passphrase."""
    import asyncio

    from dray.restic.repository import Repository
    from dray.restic.selection import parse_moment

    moment = parse_moment("latest" if args.at is None else args.at, context.unix_s())
    access = read_target_access(args, args.url, "")  # before the prompt, so that typos fail first
    passphrase = read_passphrase(args.passphrase_file, is_new=False)
    repository = Repository(dataclasses.replace(access, password=passphrase), directory / "restic")
    snapshots = asyncio.run(repository.list_snapshots(_CLUSTER_TAGS))
    snapshot = _choose_snapshot(snapshots, moment, args.url)
    context.warn(f"fetching backup {_describe_snapshot(snapshot)}")
    parent = directory / "backup"
    parent.mkdir()
    fetch = repository.restore(snapshot.snapshot_id, str(parent), on_progress=lambda *_: None)
    return Path(asyncio.run(fetch)), passphrase


def _choose_snapshot(snapshots: Sequence[Snapshot], moment: float | str, url: str) -> Snapshot:
    from dray.cluster.backup_instances import read_instance_id
    from dray.cluster.backup_tags import parse_tags
    from dray.restic.selection import select_snapshot

    if not snapshots:
        raise NotFound(f"{url} has no backup of a cluster", hint="check the URL")
    snapshots_by_maker: dict[str, list[Snapshot]] = {}
    for snapshot in snapshots:
        tags = parse_tags(snapshot.tags)
        maker = tags.get("cluster", "unknown") + _describe_instance(read_instance_id(tags))
        snapshots_by_maker.setdefault(maker, []).append(snapshot)
    # Only the user knows whether a restore was a rehearsal or a recovery.
    if len(snapshots_by_maker) > 1 and not isinstance(moment, str):
        listing = "".join(
            f"\n  cluster {maker}: {_describe_snapshot(snapshot)}"
            for maker, group in snapshots_by_maker.items()
            for snapshot in group[-_LISTED_BACKUPS_MAX:]
        )
        raise UsageError(
            f"{url} has backups of {len(snapshots_by_maker)} clusters; the newest are:{listing}",
            hint="choose the newest one of the cluster that was in production, with --at ID",
        )
    if (chosen := select_snapshot(snapshots, moment)) is None:
        raise NotFound(
            f"no backup of the cluster at {url} matches --at",
            hint=f"the oldest is {_describe_snapshot(snapshots[0])}, "
            f"the newest {_describe_snapshot(snapshots[-1])}",
        )
    return chosen


def _describe_instance(instance_id: str) -> str:
    if instance_id == "1":
        return ""
    if instance_id.isdecimal():
        return f" (generation {instance_id}, after a restore or quorum recovery)"
    return f" ({instance_id})"


def _describe_snapshot(snapshot: Snapshot) -> str:
    from dray.cli.views.text import format_timestamp

    return f"{snapshot.snapshot_id[:8]} of {format_timestamp(snapshot.unix_s)} from {snapshot.host}"
