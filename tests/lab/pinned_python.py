"""Unpacks the Python that the bundle pins, for systems whose own Python is too old for dray."""

import os
import shutil
import tempfile
from pathlib import Path

from dray.bundle.builder.conda import fetch_packages
from dray.bundle.builder.go_toolchain import find_local_platform
from dray.bundle.builder.workspace import Workspace
from dray.errors import DrayError
from tests.lab.errors import LabUnavailable


def unpack_python(prefix: Path) -> None:
    """Fill a directory with `bin/python3`, its standard library and the libraries that it links.

    Raises:
        LabUnavailable: A package cannot be downloaded.
    """
    workspace = Workspace(os.environ, lambda _: None)
    with tempfile.TemporaryDirectory() as downloads:
        try:
            packages = fetch_packages(workspace, find_local_platform()[1], Path(downloads))
        except DrayError as error:
            raise LabUnavailable(str(error)) from error
        for package in packages:
            shutil.rmtree(package / "info")
            shutil.copytree(package, prefix, symlinks=True, dirs_exist_ok=True)
