"""Builds and caches one image with Debian's gunicorn, Node.js, nginx, PHP and PostgreSQL."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path
from typing import Final

from tests.lab import debian
from tests.lab.cache import made_once

IMAGE: Final = "apps/servers:1"
_PACKAGES: Final = (
    *("busybox-static", "libc-bin", "bash", "tzdata", "netbase", "gunicorn", "python3-psycopg2"),
    *("nodejs", "nginx", "php8.2-cli", "postgresql-15"),
)
# Unpacking runs no maintainer scripts; this does the part of their work that the servers need.
_CONFIGURE: Final = """
/bin/busybox --install -s /bin
printf 'root:x:0:0::/root:/bin/sh\\nnobody:x:65534:65534::/:/bin/false\\n' >/etc/passwd
printf 'root:x:0:\\nnogroup:x:65534:\\n' >/etc/group
mkdir -p /tmp /run /root /var/lib/nginx /var/log/nginx
chmod 1777 /tmp
rm -rf /usr/share/doc /usr/share/man /usr/share/locale /var/cache/apt/* /var/lib/apt/lists/* \
  /etc/apt /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/*/lib/bitcode
python3 -I -m compileall -q /usr/lib/python3* || true
"""


def build_root_archive() -> Path:
    """Return the image's files, for `docker import`."""
    digest = hashlib.sha256(repr((_PACKAGES, _CONFIGURE)).encode()).hexdigest()
    return made_once(f"release-servers-{digest[:12]}", _write_archive) / "root.tar"


def _write_archive(directory: Path) -> None:
    root = directory / "root"
    debian.make("bookworm", root, _PACKAGES, variant="extract")
    debian.run_here(["chroot", str(root), "bash", "-ec", _CONFIGURE])
    debian.run_here(["tar", "-C", str(root), "-cf", str(directory / "root.tar"), "."])
    shutil.rmtree(root)
