"""Defines the problems and warnings of the host preflight checks, and formats their report."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dray.machine.core.packages import Distribution

__all__ = ["MissingPackage", "PreflightFinding", "report"]


@dataclass(frozen=True, slots=True)
class MissingPackage:
    """A missing package.

    Attributes:
        distribution: The Linux distribution, which determines the install command.
        package: The package's name in that distribution.
        post_install_command: A command to run after installing it; empty if none.
    """

    distribution: Distribution
    package: str
    post_install_command: str = ""

    def __str__(self) -> str:
        """Return the command that installs it alone."""
        return " && ".join(
            filter(
                None,
                (f"{self.distribution.install_command} {self.package}", self.post_install_command),
            )
        )


@dataclass(frozen=True, slots=True)
class PreflightFinding:
    """A problem or warning about this host.

    Attributes:
        text: The description: "the program nft is missing".
        fix_command: The command that fixes it; empty if there is none.
        is_fatal: Whether it blocks the setup; otherwise it is a warning.
        missing_package: The package that `fix_command` installs, if any.
        prevents_encryption: Whether the host cannot encrypt its traffic until this is fixed.
    """

    text: str
    fix_command: str = ""
    is_fatal: bool = True
    missing_package: MissingPackage | None = None
    prevents_encryption: bool = False


def report(findings: Iterable[PreflightFinding]) -> str:
    """Return a line for each finding, and one command that installs everything that is missing."""
    ordered = sorted(findings, key=lambda finding: not finding.is_fatal)
    lines = [
        f"{'problem' if finding.is_fatal else 'warning'}  {finding.text}"
        + (
            f": {finding.fix_command}"
            if finding.fix_command and not finding.missing_package
            else ""
        )
        for finding in ordered
    ]
    installs = [finding.missing_package for finding in ordered if finding.missing_package]
    if installs:
        distribution = installs[0].distribution
        packages = " ".join(dict.fromkeys(install.package for install in installs))
        steps = (
            distribution.index_update_command,
            f"{distribution.install_command} {packages}",
            *dict.fromkeys(install.post_install_command for install in installs),
        )
        lines += ["install what is missing:", f"  {' && '.join(filter(None, steps))}"]
    return "\n".join(lines)
