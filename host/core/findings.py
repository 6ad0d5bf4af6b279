"""Defines the problems and warnings of the host preflight checks, and formats their report."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dray.machine.core.packages import Distribution

__all__ = ["Finding", "MissingPackage", "report"]


@dataclass(frozen=True, slots=True)
class MissingPackage:
    """A missing package.

    Attributes:
        distribution: The Linux distribution, which determines the install command.
        package: The package's name in that distribution.
        then: A command to run after installing it; empty if none.
    """

    distribution: Distribution
    package: str
    then: str = ""

    def __str__(self) -> str:
        """Return the command that installs it alone."""
        return " && ".join(filter(None, (f"{self.distribution.install} {self.package}", self.then)))


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem or warning about this host.

    Attributes:
        text: The description: "the program nft is missing".
        remedy: The command that fixes it; empty if there is none.
        is_fatal: Whether it blocks the setup; otherwise it is a warning.
        install: The package that `remedy` installs, if any.
    """

    text: str
    remedy: str = ""
    is_fatal: bool = True
    install: MissingPackage | None = None


def report(findings: Iterable[Finding]) -> str:
    """Return a line for each finding, and one command that installs everything that is missing."""
    ordered = sorted(findings, key=lambda finding: not finding.is_fatal)
    lines = [
        f"{'problem' if finding.is_fatal else 'warning'}  {finding.text}"
        + (f": {finding.remedy}" if finding.remedy and not finding.install else "")
        for finding in ordered
    ]
    installs = [finding.install for finding in ordered if finding.install]
    if installs:
        distribution = installs[0].distribution
        packages = " ".join(dict.fromkeys(install.package for install in installs))
        steps = (
            distribution.refresh,
            f"{distribution.install} {packages}",
            *dict.fromkeys(install.then for install in installs),
        )
        lines += ["install what is missing:", f"  {' && '.join(filter(None, steps))}"]
    return "\n".join(lines)
