"""Builds the part of a bundle that does not change with dray's source: Python and the wheels."""

from __future__ import annotations

import json
import platform
import re
import shutil
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from typing import Final

from bundle import conda, elf
from bundle.tools import (
    CHECKOUT,
    HERE,
    MACHINES_BY_ARCHITECTURE,
    PYTHON,
    SITE_PACKAGES,
    UV,
    BuildError,
    build_once,
    copy_file,
    list_files,
    run,
    write_file,
)

WHEEL_PLATFORM: Final = "manylinux_2_28"
LOADERS: Final = {"amd64": "/lib64/ld-linux-x86-64.so.2", "arm64": "/lib/ld-linux-aarch64.so.1"}
# dray uses none of these. Without curses and readline, nothing needs terminfo.
UNUSED_IN_STANDARD_LIBRARY: Final = (
    *("__pycache__", "site-packages", "test", "config-3*", "*.orig", "_sysconfigdata_*conda*"),
    *("curses", "dbm", "ensurepip", "idlelib", "sqlite3", "tkinter", "turtle*", "venv"),
    *("_curses*", "_sqlite3.*", "_tkinter.*", "_uuid.*", "readline.*", "pydoc_data"),
    *("_test*", "_ctypes_test.*", "_xxtest*", "xx*"),
)
UNUSED_DIRECTORIES_IN_WHEELS: Final = ("tests", "include", "_pyinstaller", "f2py", "_examples")
UNUSED_SUFFIXES_IN_WHEELS: Final = (".h", ".c", ".cc", ".cpp", ".a", ".pxd", ".pyx", ".pxi")
LICENCE_NAME: Final = re.compile(r"LICEN[CS]E|COPYING|NOTICE", re.IGNORECASE)
GPL: Final = Path("/usr/share/common-licenses/GPL-3")  # GCC's packages have only the exception
USE_HOST_CERTIFICATES: Final = """

import _host_certificates  # added for dray's bundle
SSLContext.set_default_verify_paths = _host_certificates.set_default_verify_paths
"""


def build_runtime(architecture: str) -> Path:
    """Return a directory that is laid out like a bundle."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    recipe = ("conda.lock", "conda.py", "elf.py", "runtime.py")
    files = (CHECKOUT / "requirements.lock", *(HERE / name for name in recipe))
    inputs = (
        [file.read_text() for file in (*files, *_list_added_files())],
        project["dependencies"],
        project["optional-dependencies"],
    )

    def build(directory: Path) -> None:
        packages = conda.fetch_packages(architecture)
        _install_python(packages, directory)
        _install_wheels(architecture, directory)
        _install_libraries(packages, architecture, directory)
        _make_relocatable(architecture, directory)
        is_native = architecture == find_host_architecture()
        compile_bytecode(directory / "lib", directory if is_native else None)

    return build_once(f"python-{architecture}", inputs, build)


def find_host_architecture() -> str:
    """Return this machine's architecture."""
    for architecture, machine in MACHINES_BY_ARCHITECTURE.items():
        if (sys.platform, platform.machine()) == ("linux", machine):
            return architecture
    raise BuildError("bundles are built on Linux, on amd64 or arm64")


def compile_bytecode(directory: Path, runtime: Path | None = None) -> None:
    """Compile with this machine's runtime: bytecode is the same on all architectures."""
    python = (runtime or build_runtime(find_host_architecture())) / "bin" / PYTHON
    # Unchecked: the files never change, and their times are not kept.
    options = ("-q", "-f", "--invalidation-mode=unchecked-hash", "-s", directory)
    run(python, "-B", "-m", "compileall", *options, directory, env={"PYTHONHASHSEED": "0"})


def _list_added_files() -> list[Path]:
    return [HERE / "files/launcher", HERE / "files/_host_certificates.py"]


def _install_python(packages: list[Path], directory: Path) -> None:
    (package,) = (path for path in packages if (path / "bin" / PYTHON).exists())
    ignore = shutil.ignore_patterns(*UNUSED_IN_STANDARD_LIBRARY)
    shutil.copytree(package / "lib" / PYTHON, directory / "lib" / PYTHON, ignore=ignore)
    copy_file(package / "bin" / PYTHON, directory / "bin" / PYTHON)
    _finish_conda_package(package, directory)


def _install_wheels(architecture: str, directory: Path) -> None:
    target = directory / SITE_PACKAGES
    run(
        *(UV, "pip", "install", "--quiet", "--python", sys.executable, "--target", target),
        *("--python-version", PYTHON.removeprefix("python"), "--only-binary=:all:"),
        *("--python-platform", f"{MACHINES_BY_ARCHITECTURE[architecture]}-{WHEEL_PLATFORM}"),
        *("--link-mode=copy", "--require-hashes", "--no-deps"),
        *("-r", _write_requirements(architecture, directory)),
    )
    (directory / "requirements.txt").unlink()
    for distribution in metadata.distributions(path=[str(target)]):
        _copy_wheel_licences(distribution, directory / "licenses/python")
    for name, path in list_files(target).items():
        parts = Path(name).parts
        is_unused = {*parts[:-1]} & {*UNUSED_DIRECTORIES_IN_WHEELS} or parts[0] in ("bin", ".lock")
        if is_unused or name.endswith(UNUSED_SUFFIXES_IN_WHEELS):
            path.unlink()


def _write_requirements(architecture: str, directory: Path) -> Path:
    """Write the entries of requirements.lock that `dray[all]` needs, with their hashes."""
    resolved = run(
        *(UV, "pip", "compile", "--quiet", "--python", sys.executable, "--no-header"),
        *("--python-version", PYTHON.removeprefix("python"), "--no-annotate"),
        *("--python-platform", f"{MACHINES_BY_ARCHITECTURE[architecture]}-{WHEEL_PLATFORM}"),
        *("pyproject.toml", "--extra=all", "-c", "requirements.lock"),
    )
    entries = (CHECKOUT / "requirements.lock").read_text().replace("\\\n", "").splitlines()
    entries_by_pin = {entry.split()[0]: entry for entry in entries if entry.strip()}
    if missing := {*resolved.split()} - entries_by_pin.keys():
        raise BuildError(f"requirements.lock lacks {', '.join(sorted(missing))}: regenerate it")
    file = directory / "requirements.txt"
    write_file(file, "".join(f"{entries_by_pin[pin]}\n" for pin in resolved.split()))
    return file


def _copy_wheel_licences(distribution: metadata.Distribution, licences: Path) -> None:
    name = f"{distribution.name}-{distribution.version}"
    files = [
        file
        for file in distribution.files or ()
        if file.parts[0].endswith(".dist-info")
        and (file.parts[1] == "licenses" or LICENCE_NAME.match(file.name))
    ]
    if not files:
        raise BuildError(f"the wheel of {name} has no licence file")
    for file in files:
        copy_file(Path(file.locate()), licences.joinpath(name, *file.parts[1:]))


def _install_libraries(packages: list[Path], architecture: str, directory: Path) -> None:
    """Copy the libraries that are linked to, also by wheels: Python's RPATH applies to all."""
    used: set[Path] = set()
    while copies := [
        (package, name)
        for name in elf.list_needed_libraries(elf.list_elf_files(directory), architecture)
        for package in packages
        if (package / "lib" / name).exists() and not (directory / "lib" / name).exists()
    ]:
        for package, name in copies:
            copy_file(package / "lib" / name, directory / "lib" / name)
            used.add(package)
    for package in used:
        _finish_conda_package(package, directory)
    wheels = directory / SITE_PACKAGES
    files = [file for file in elf.list_elf_files(directory) if not file.is_relative_to(wheels)]
    elf.run_binutil("strip", architecture, "--strip-unneeded", *files)


def _finish_conda_package(package: Path, directory: Path) -> None:
    """Copy a package's licences, and replace its build prefix.

    That prefix is in /home/conda, from where OpenSSL would load its configuration.
    """
    for entry in json.loads((package / "info/paths.json").read_text())["paths"]:
        file, prefix = directory / entry["_path"], entry.get("prefix_placeholder", "").encode()
        if prefix and file.exists():
            data = file.read_bytes()
            if entry["file_mode"] == "text":  # sysconfig, which names the directory of time zones
                data = data.replace(prefix, b"/usr")
            else:  # C strings keep their length
                for old in set(re.findall(re.escape(prefix) + rb"[^\0]*\0", data)):
                    new = old.replace(prefix, b"/nonexistent")
                    data = data.replace(old, new.ljust(len(old), b"\0"))
            file.write_bytes(data)
    files = {**list_files(package / "info/licenses"), **list_files(package / "share/licenses")}
    if not files:
        raise BuildError(f"{package.name} has no licence file")
    if "GPL-3" in json.loads((package / "info/index.json").read_text())["license"]:
        files[GPL.name] = GPL
    for name, file in files.items():
        copy_file(file, directory / "licenses/conda" / package.name / name)


def _make_relocatable(architecture: str, directory: Path) -> None:
    # With this file Python ignores PYTHONPATH, PYTHONHOME and the user's site-packages, also in
    # the child processes that dray starts.
    paths = (f"lib/{PYTHON}", f"lib/{PYTHON}/lib-dynload", SITE_PACKAGES)
    write_file(directory / f"bin/{PYTHON}._pth", "".join(f"../{path}\n" for path in paths))
    launcher, certificates = _list_added_files()
    for name, arguments in {"python": "-I", "dray": "-I -m dray.cli"}.items():
        values = {"LOADER": LOADERS[architecture], "ARCHITECTURE": architecture}
        text = launcher.read_text()
        for key, value in {**values, "PYTHON": PYTHON, "ARGUMENTS": arguments}.items():
            text = text.replace(f"@{key}@", value)
        write_file(directory / "bin" / name, text, 0o755)
    library = directory / "lib" / PYTHON
    copy_file(certificates, library / certificates.name)
    write_file(library / "ssl.py", (library / "ssl.py").read_text() + USE_HOST_CERTIFICATES)
    write_file(
        directory / SITE_PACKAGES / "certifi/core.py",
        "from _host_certificates import contents, where  # replaced for dray's bundle\n",
    )
