"""Converts the Compose flags of a command line to the library's file selection."""

from __future__ import annotations

import argparse

from dray.deploy.files import FileSelection

__all__ = ["select_files"]


def select_files(args: argparse.Namespace) -> FileSelection:
    """Return what the flags of `dray.cli.command_line.arguments.add_compose_flags` name."""
    return FileSelection(
        args.files or (),
        args.project_name,
        args.project_directory,
        args.env_files or (),
        args.profiles or (),
        args.allow_ignored,
    )
