"""Save the cluster's state and keys to one encrypted file. Run it as root on a manager.

It contains no volumes: `dray volume backup` saves those. Managers also save the state once a day,
to /var/lib/dray/manager/backups.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.access.secret_input import add_passphrase_flag, read_passphrase
from dray.errors import UsageError

EXAMPLES = {
    "dray cluster save-state cluster.backup": "save the cluster; prompts for a passphrase",
    "dray cluster save-state /srv/backups --keep 14 --passphrase-file /root/pass": "from cron",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "file", metavar="FILE", help="the file, or a directory for a timestamped file"
    )
    parser.add_argument(
        "--keep",
        metavar="COUNT",
        type=int,
        help="in a directory: keep only the newest COUNT backups",
    )
    secret = parser.add_mutually_exclusive_group()
    add_passphrase_flag(secret)
    secret.add_argument(
        "--key-file",
        metavar="PATH",
        help="file with a key of 32 random bytes, instead of a passphrase",
    )


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Write the backup, then remove older ones if that was asked for."""
    from dray.host.layout import HostLayout
    from dray.host.store.backup import (
        backup_file_name,
        prune_backups,
        read_key_file,
        remove_partial_backups,
        write_backup,
    )
    from dray.host.store.encryption import BackupSecret
    from dray.units import format_size

    now_s = context.unix_s()
    path = Path(args.file)
    is_directory = path.is_dir()
    if args.keep is not None and (args.keep < 1 or not is_directory):
        raise UsageError("--keep needs a directory, and a number above 0")
    secret: BackupSecret
    if args.key_file is not None:
        secret = read_key_file(Path(args.key_file))
    else:
        secret = read_passphrase(args.passphrase_file, is_new=True)
    if args.keep is not None:
        remove_partial_backups(path, now_s)
    file = path / backup_file_name(now_s) if is_directory else path
    write_backup(file, secret, HostLayout(), now_s)
    print(f"{file}: {format_size(file.stat().st_size)}", file=context.out)
    if args.keep is not None:
        for removed in prune_backups(path, args.keep, file):
            print(f"{removed}: removed", file=context.out)
    return ExitCode.CONVERGED
