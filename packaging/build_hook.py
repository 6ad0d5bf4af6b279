"""Stops the build of a checkout in which git has written the symbolic links as plain files."""

from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LINKED_DIRECTORIES = ("cli", "docker_api", "host", "host/units", "node", "scheduler")


class LinkCheck(BuildHookInterface):
    """Without the links, a wheel would install but lack the command and the daemons."""

    def initialize(self, version, build_data):
        """Fail before any file is packed."""
        for name in LINKED_DIRECTORIES:
            if not Path(self.root, "dray", name).is_dir():
                raise SystemExit(
                    f"cannot build dray: dray/{name} must be a symbolic link to a directory.\n"
                    "hint: clone again with `git clone -c core.symlinks=true URL`, on a file "
                    "system that supports symbolic links, or install the wheel of a release"
                )
