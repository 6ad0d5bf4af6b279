"""Restore a cluster on this host from a file made by `dray backup`. Run it as root.

Stop the schedulers and etcd of all managers first; containers keep running. This host then has the
cluster's only etcd member, and its previous data is in /var/lib/dray/manager.before-restore. Join
the other managers again afterwards.

An automatic backup needs no passphrase on the manager that made it.
"""

from __future__ import annotations

import argparse

from dray.cli.access.passphrase import add_passphrase_flag, read_passphrase
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("file", metavar="FILE", help="the backup")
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


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Restore the cluster, and print the next steps."""
    import socket
    from pathlib import Path

    from dray.addresses import is_ip
    from dray.cli.views.text import format_timestamp
    from dray.clock import SystemClock
    from dray.host.layout import HostLayout
    from dray.host.store.encryption import BackupSecret, is_encrypted_with_key
    from dray.host.store.key_file import read_key_file
    from dray.host.store.restore import restore_backup
    from dray.host.store.settings import read_member_name_and_address
    from dray.names import dns_label

    layout = HostLayout()
    name, address = read_member_name_and_address(layout)
    name = args.name or name or dns_label(socket.gethostname().partition(".")[0]) or "manager"
    address = args.address or address
    if not is_ip(address):
        raise UsageError("this host has no address yet", hint="give its IP with --address")
    path = Path(args.file)
    with path.open("rb") as file:
        has_key = is_encrypted_with_key(file, str(path))
    secret: BackupSecret
    if not has_key:
        secret = read_passphrase(args.passphrase_file, is_new=False)
    elif args.key_file is None and not layout.secrets_key_file.exists():
        secret = {}  # decryption then fails and names the key that it needs
    else:
        secret = read_key_file(Path(args.key_file or layout.secrets_key_file))
    restored = restore_backup(
        path,
        secret,
        layout,
        name=name,
        address=address,
        now_unix_s=SystemClock().unix_s(),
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
