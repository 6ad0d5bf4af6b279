"""Wraps a bundle in a `.deb` or an `.rpm`.

A package owns only /usr/lib/dray/bundle, which its scripts install as /opt/dray/VERSION. So the
package manager never deletes the files of a running release.
"""

from __future__ import annotations

import gzip
import re
import shutil
import sys
import tempfile
from collections.abc import Collection
from email.utils import formatdate
from pathlib import Path
from typing import Final

from bundle.tools import CHECKOUT, DIST, read_commit_time, run
from dray.bundle.archive import unpack_bundle
from dray.bundle.builder.tree import MACHINES_BY_ARCHITECTURE, list_files, write_file
from dray.bundle.manifest import Manifest
from dray.machine.core.capabilities import Use, list_capabilities

FORMATS: Final = ("deb", "rpm")
SCRIPTS: Final = CHECKOUT / "packaging/scripts"
MAINTAINER: Final = "The dray authors <dray@localhost>"
SUMMARY: Final = "container orchestrator that runs Compose files as they are"
DESCRIPTION: Final = """\
For 2 to 500 machines, with its own Python, etcd and restic. Nothing runs until
`dray init` creates a cluster, or `dray join` adds this host to one."""
COMPLETIONS: Final = {
    "bash": "bash-completion/completions/dray",
    "zsh": "zsh/vendor-completions/_dray",
    "fish": "fish/vendor_completions.d/dray.fish",
}
# etcd-server stays suggested, or apt could remove it from a manager that still runs it.
CONTROL: Final = """\
Package: dray
Version: {version}
Architecture: {architecture}
Maintainer: {maintainer}
Section: admin
Priority: optional
Installed-Size: {size_kib}
Depends: libc6 (>= {glibc}), {tools}
Recommends: docker.io | docker-ce, wireguard-tools, git, openssh-client, ca-certificates, rclone, \
btrfs-progs, keepalived
Suggests: etcd-server, wireguard-go
Description: {summary}
 {description}
"""
# The files must stay as the manifest describes them: no stripping, and no scan for dependencies.
SPEC: Final = """\
%global __os_install_post %{{nil}}
%global _build_id_links none
%global _binary_payload w{level}.zstdio
Name: dray
Version: {version}
Release: 1
Summary: {summary}
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= {glibc}, coreutils, iproute, iptables, kmod, nftables
Recommends: wireguard-tools, git, openssh-clients, ca-certificates, btrfs-progs, keepalived
Recommends: iproute-tc

%description
{description}

%pre
{preinst}

%posttrans
set -- configure
{postinst}

%preun
[ "$1" = 0 ] || exit 0
set -- remove
{prerm}

%files
%defattr(-,root,root)
/usr/lib/dray
{files}
"""


def write_packages(archive: Path, formats: Collection[str], level: int) -> list[Path]:
    """Write the packages of a bundle to dist/, with a zstd compression level; return them."""
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary, "root")
        (root / "usr/lib/dray").mkdir(parents=True)
        manifest = unpack_bundle(archive, root / "usr/lib/dray/bundle")
        _add_shared_files(root, manifest)
        writers = {"deb": _write_deb, "rpm": _write_rpm}  # the last one empties `root`
        return [writers[name](root, manifest, level) for name in FORMATS if name in formats]


def to_package_version(version: str) -> str:
    """Return a version that dpkg and rpm order as PEP 440 orders dray's."""
    public, plus, local = version.partition("+")
    public = re.sub(r"\.?(dev|a|b|rc)(\d)", r"~\1\2", public)
    # Earlier packages were named 0.1.0~dev0.TIME, which dpkg sorts after 0.1.0~dev0+TIME.
    return f"{public}{'.' if plus and '~' in public else plus}{local}"


def _add_shared_files(root: Path, manifest: Manifest) -> None:
    (root / "usr/bin").mkdir()
    (root / "usr/bin/dray").symlink_to("/opt/dray/current/bin/dray")
    share = root / "usr/share"
    for shell, path in COMPLETIONS.items():
        write_file(share / path, run(sys.executable, "-m", "dray.cli", "completion", shell))
    changelog = (
        f"dray ({to_package_version(manifest.version)}) unstable; urgency=medium\n\n"
        f"  * See CHANGELOG.md of the source.\n\n"
        f" -- {MAINTAINER}  {formatdate(read_commit_time())}\n"
    )
    for path, data in {
        "man/man1/dray.1.gz": (CHECKOUT / "packaging/man/dray.1").read_bytes(),
        "doc/dray/changelog.gz": changelog.encode(),
    }.items():
        write_file(share / path, gzip.compress(data, mtime=0))
    others = "\nThe licences of the bundled software are in /usr/lib/dray/bundle/licenses.\n"
    write_file(share / "doc/dray/copyright", (CHECKOUT / "LICENSE").read_text() + others)


def _read_scripts(manifest: Manifest) -> dict[str, str]:
    size_mb = str(manifest.size_bytes // 10**6)
    return {path.name: path.read_text().replace("@SIZE_MB@", size_mb) for path in SCRIPTS.iterdir()}


def _write_deb(root: Path, manifest: Manifest, level: int) -> Path:
    version = to_package_version(manifest.version)
    control = CONTROL.format(
        version=version,
        architecture=manifest.architecture,
        maintainer=MAINTAINER,
        size_kib=2 * manifest.size_bytes // 1024,  # with the copy in /opt/dray
        glibc=manifest.glibc,
        tools=", ".join(
            sorted({row.get_package(["debian"]) for row in list_capabilities(Use.NETWORK)} - {""})
        ),
        summary=SUMMARY,
        description=DESCRIPTION.replace("\n", "\n "),
    )
    write_file(root / "DEBIAN/control", control)
    for name, text in _read_scripts(manifest).items():
        write_file(root / "DEBIAN" / name, text, 0o755)
    package = DIST / f"dray_{manifest.version}_{manifest.architecture}.deb"
    run(
        *("dpkg-deb", "--root-owner-group", "-Zzstd", f"-z{level}", "--build", root, package),
        env={"SOURCE_DATE_EPOCH": str(read_commit_time())},
    )
    shutil.rmtree(root / "DEBIAN")
    return package


def _write_rpm(root: Path, manifest: Manifest, level: int) -> Path:
    machine, top = MACHINES_BY_ARCHITECTURE[manifest.architecture], root.parent
    files = sorted(f"/{name}" for name in list_files(root) if not name.startswith("usr/lib/"))
    spec = SPEC.format(
        level=level,
        version=to_package_version(manifest.version),
        summary=SUMMARY,
        glibc=manifest.glibc,
        description=DESCRIPTION,
        files="\n".join(files),
        **{name: text.replace("%", "%%") for name, text in _read_scripts(manifest).items()},
    )
    # Since 4.20 rpmbuild chooses the build root itself, so the files are moved there.
    spec += f"\n%install\nmkdir -p %{{buildroot}}\nmv {root}/usr %{{buildroot}}/\n"
    write_file(top / "dray.spec", spec)
    target = ("--target", f"{machine}-linux")
    run("rpmbuild", "-bb", "--quiet", *target, "--define", f"_topdir {top}", top / "dray.spec")
    (built,) = top.glob("RPMS/*/*.rpm")
    return Path(shutil.move(built, DIST / f"dray-{manifest.version}-1.{machine}.rpm"))
