"""Compiles etcd, etcdutl and restic from the modules that `go/*/go.mod` and `go.sum` pin."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Final

from bundle.tools import HERE, BuildError, build_once, copy_file, run

MODULES: Final = HERE / "go"
PROGRAM_BY_PACKAGE: Final = {
    "go.etcd.io/etcd/server/v3": "etcd",
    "go.etcd.io/etcd/etcdutl/v3": "etcdutl",
    "github.com/restic/restic/cmd/restic": "restic",
}
# restic's own releases have this tag too: it leaves out 10 MB that restic does not use.
FLAGS: Final = ("-mod=readonly", "-tags=disable_grpc_modules")
BUILD_FLAGS: Final = ("-trimpath", "-buildvcs=false", "-ldflags=-s -w")
LICENCE_NAME: Final = re.compile(r"(LICEN[CS]E|COPYING|NOTICE|PATENTS)(?!.*\.go$)", re.IGNORECASE)


def build_go_programs(architecture: str) -> list[Path]:
    """Return one directory per module, laid out like a bundle, with the modules' licences."""
    if shutil.which("go") is None:
        raise BuildError("go is missing: install Go 1.26 or later")
    return [_build_module(module, architecture) for module in sorted(MODULES.iterdir())]


def list_etcd_versions() -> tuple[str, ...]:
    """Return the pinned versions of etcd, oldest first."""
    return tuple(
        re.findall(r"go\.etcd\.io/etcd/server/v3 v(\S+)", file.read_text())[0]
        for file in sorted(MODULES.glob("etcd-*/go.mod"))
    )


def _build_module(module: Path, architecture: str) -> Path:
    name, _, minor = module.name.partition("-")
    path = f"{name}/{minor}" if minor else "bin"
    pins = [(module / file).read_text() for file in ("go.mod", "go.sum")]
    packages = [package for package in PROGRAM_BY_PACKAGE if f"{package}\n" in pins[0]]
    env = {"CGO_ENABLED": "0", "GOOS": "linux", "GOARCH": architecture, "GOWORK": "off"}
    env |= {"GOAMD64": "v1", "GOARM64": "v8.0"}
    compiler, root = run("go", "env", "GOVERSION", "GOROOT", cwd=module).splitlines()

    def build(directory: Path) -> None:
        for package in packages:
            output = ("-o", directory / path / PROGRAM_BY_PACKAGE[package])
            run("go", "build", *FLAGS, *BUILD_FLAGS, *output, package, cwd=module, env=env)
        template = "{{with .Module}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}"
        listed = run("go", "list", *FLAGS, "-deps", "-f", template, *packages, cwd=module, env=env)
        for line in {*listed.splitlines(), f"{compiler} {root}"} - {""}:
            module_name, source = line.split(" ", 1)
            _copy_licences(Path(source), directory / "licenses/go" / module_name)

    inputs = (pins, compiler, FLAGS, BUILD_FLAGS, env)
    return build_once(f"{module.name}-{architecture}", inputs, build)


def _copy_licences(source: Path, target: Path) -> None:
    files = [path for path in source.iterdir() if LICENCE_NAME.match(path.name) and path.is_file()]
    if not files:
        raise BuildError(f"{source} has no licence file")
    for file in files:
        copy_file(file, target / file.name)
        (target / file.name).chmod(0o644)  # Go's cache is read-only
