"""Builds and caches the servers' images, which share one layer of Debian's packages."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from pathlib import Path
from typing import Final

from tests.lab import debian
from tests.lab.cache import made_once

APPS: Final = Path(__file__).with_name("apps")
PORTS: Final = {"django": 8000, "node": 3000, "jvm": 8080, "php": 9000, "nginx": 80}
_COMMANDS: Final = {
    "django": "exec gunicorn --bind :8000 shop",
    "node": "exec node server.js",
    "jvm": "exec java -Xmx64m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 Server",
    "php": "exec php-fpm8.2 --fpm-config /app/php-fpm.conf",
    "nginx": "sed -i s/PHP_HOST/${PHP_HOST:-php}/ nginx.conf; exec nginx -c /app/nginx.conf",
}
_PACKAGES: Final = (
    *("busybox-static", "libc-bin", "bash", "tzdata", "netbase", "gunicorn", "python3-django"),
    *("nodejs", "openjdk-17-jre-headless", "php8.2-fpm", "nginx"),
)
# Unpacking runs no maintainer scripts; this does the part of their work that the servers need.
_CONFIGURE: Final = """
/bin/busybox --install -s /bin
printf 'root:x:0:0::/root:/bin/sh\\nnobody:x:65534:65534::/:/bin/false\\n' >/etc/passwd
printf 'root:x:0:\\nnogroup:x:65534:\\n' >/etc/group
mkdir -p /tmp /run /root /var/lib/nginx /var/log/nginx
chmod 1777 /tmp
ln -s /usr/lib/jvm/java-17-*/bin/java /bin/java
rm -rf /usr/share/doc /usr/share/man /usr/share/locale /var/cache/apt/* /var/lib/apt/lists/* \
  /etc/apt /usr/lib/python3/dist-packages/django/contrib/*/locale
python3 -I -m compileall -q /usr/lib/python3* || true
"""


def build_archive() -> Path:
    """Return an archive for `docker load` with the image apps/NAME:1 for each of `PORTS`."""
    sources = [path.read_bytes() for path in sorted(APPS.glob("*.*"))]
    digest = hashlib.sha256(repr((sources, PORTS, _COMMANDS, _PACKAGES, _CONFIGURE)).encode())
    return made_once(f"plain-updates-{digest.hexdigest()[:12]}", _write_archive) / "images.tar"


def _write_archive(directory: Path) -> None:
    root, content = directory / "root", directory / "content"
    debian.make("bookworm", root, _PACKAGES, variant="extract")
    debian.run_here(["chroot", str(root), "bash", "-ec", _CONFIGURE])
    shutil.copytree(APPS, root / "app")
    debian.run_here(["javac", "--release", "17", str(root / "app/Server.java")])
    content.mkdir()
    _move_into_tar(root, content / "layer.tar")
    with (content / "layer.tar").open("rb") as layer:
        digest = hashlib.file_digest(layer, "sha256").hexdigest()
    for name in PORTS:
        (content / f"{name}.json").write_text(json.dumps(_build_config(name, digest)))
    manifest = [
        {"Config": f"{name}.json", "RepoTags": [f"apps/{name}:1"], "Layers": ["layer.tar"]}
        for name in PORTS
    ]
    (content / "manifest.json").write_text(json.dumps(manifest))
    _move_into_tar(content, directory / "images.tar")


def _move_into_tar(directory: Path, archive: Path) -> None:
    debian.run_here(["tar", "-C", str(directory), "-cf", str(archive), "."])
    shutil.rmtree(directory)


def _build_config(name: str, layer_digest: str) -> dict[str, object]:
    return {
        "architecture": "arm64" if os.uname().machine == "aarch64" else "amd64",
        "os": "linux",
        "created": "2000-01-01T00:00:00Z",
        "config": {
            "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],
            "WorkingDir": "/app",
            "Cmd": ["sh", "-c", _COMMANDS[name]],
            "ExposedPorts": {f"{PORTS[name]}/tcp": {}},
            "StopSignal": "SIGQUIT" if name in ("php", "nginx") else "SIGTERM",
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_digest}"]},
    }
