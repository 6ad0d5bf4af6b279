"""Show the version of this program."""

from __future__ import annotations

import argparse

from dray import __version__
from dray.cli.command_line.arguments import add_format
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_format(parser)


def run(_given: argparse.Namespace, context: Context) -> ExitCode:
    """Show the client's version."""
    import platform

    from dray.cli.views.installation import ComponentVersion, VersionsView

    system = f"{platform.system().lower()}/{platform.machine()}"
    client = ComponentVersion("client", __version__, platform.python_version(), system)
    context.show(VersionsView((client,)))
    return ExitCode.CONVERGED
