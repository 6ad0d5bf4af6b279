"""Builds and caches the cases' images, from Debian's packages and Kafka's jars (with Maven)."""

from __future__ import annotations

import hashlib
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.lab import Host, debian
from tests.lab.cache import made_once

EXAMPLE: Final = Path(__file__).parents[3] / "examples/patroni"
CLIENT: Final = "apps/client:1"
SITE: Final = "apps/site:1"  # of `benchmarks.cluster.visitor`
# Lab hosts reach no registry and no archive. This stand-in already has the packages that the
# example installs, so its Dockerfile builds unchanged.
EXAMPLE_BASE: Final = "debian:13-slim"

_PACKAGES: Final = {
    "apps/pg:1": "patroni python3-etcd python3-psycopg2 postgresql-15 haproxy etcd-server",
    "apps/mq:1": "rabbitmq-server redis-server coreutils sed grep",
    "apps/kafka:1": "openjdk-17-jre-headless",
    CLIENT: "python3-psycopg2 python3-redis python3-pika python3-confluent-kafka",
    SITE: "postgresql-15 redis-server nginx gunicorn python3-flask python3-psycopg2 python3-redis",
    EXAMPLE_BASE: re.findall(r"recommends \\\s+(.*) \\", (EXAMPLE / "Dockerfile").read_text())[0],
}
_JARS: Final = ("org.apache.kafka:kafka_2.13:3.9.1", "org.slf4j:slf4j-simple:1.7.36")
_PATH: Final = "/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Unpacking runs no maintainer scripts; this does the part of their work that the cases need.
_CONFIGURE: Final = """
/bin/busybox --install -s /bin
printf 'root:x:0:0::/root:/bin/sh\\npostgres:x:999:999::/var/lib/postgresql:/bin/sh\\n' >/etc/passwd
printf 'root:x:0:\\npostgres:x:999:\\n' >/etc/group
mkdir -p /tmp /root /data /var/lib/postgresql/data /var/lib/rabbitmq /var/log/rabbitmq
chmod 1777 /tmp
chown -R 999:999 /var/lib/postgresql
[ ! -d /usr/lib/jvm ] || ln -s /usr/lib/jvm/java-17-*/bin/java /bin/java
[ ! -e /usr/bin/python3 ] || python3 -I -m compileall -q /usr/lib/python3* || true
"""
_TRIM: Final = """
rm -rf /usr/share/doc /usr/share/man /usr/share/locale /var/cache/apt/* /var/lib/apt/lists/* \
  /etc/apt/sources.list* /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/*/lib/llvmjit*
"""
# The site needs none of this, which is a third of what each of its hosts would have to load.
_TRIM_SITE: Final = """
rm -rf /usr/share/perl* /usr/share/i18n /usr/share/zoneinfo/{right,posix} /usr/bin/perl* \
  /usr/lib/*/perl* /usr/lib/*/libperl* /usr/lib/*/gconv /usr/lib/postgresql/*/lib/bitcode \
  /usr/lib/python3/dist-packages/setuptools
"""


def build(image: str) -> Path:
    """Return a tar of an image's files."""
    packages = _PACKAGES[image].split()
    trim = _TRIM + _TRIM_SITE if image == SITE else _TRIM

    def make(directory: Path) -> None:
        root = directory / "root"
        if image == EXAMPLE_BASE:
            debian.make("trixie", root, packages, variant="minbase")
        else:
            basics = ("busybox-static", "libc-bin", "bash", "tzdata", "netbase")
            debian.make("bookworm", root, [*basics, *packages], variant="extract")
            debian.run_here(["chroot", str(root), "bash", "-ec", _CONFIGURE])
        if "kafka" in image:
            _fetch_jars(directory / "pom.xml", root / "opt/kafka")
        debian.run_here(["chroot", str(root), "bash", "-ec", trim])
        debian.run_here(["tar", "-C", str(root), "-cf", str(directory / "root.tar"), "."])
        shutil.rmtree(root)

    digest = hashlib.sha256(repr((packages, _JARS, _CONFIGURE, trim)).encode()).hexdigest()
    return made_once(f"clustered-{digest[:12]}", make) / "root.tar"


def load(image: str, hosts: list[Host]) -> None:
    """Give hosts an image, with the same id on all of them."""
    files = build(image)

    def make(directory: Path) -> None:
        docker = ("docker", "-H", hosts[0].docker_url)
        debian.run_here([*docker, "import", "-c", f"ENV PATH={_PATH}", str(files), image])
        debian.run_here([*docker, "save", "-o", str(directory / "image.tar"), image])

    archive = made_once(f"{files.parent.name}-image", make) / "image.tar"
    commands = [["docker", "-H", host.docker_url, "load", "-i", str(archive)] for host in hosts]
    with ThreadPoolExecutor() as pool:
        list(pool.map(debian.run_here, commands))


def _fetch_jars(pom: Path, target: Path) -> None:
    form = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>"
    jars = "".join(f"<dependency>{form.format(*jar.split(':'))}</dependency>" for jar in _JARS)
    pom.write_text(
        f"<project><modelVersion>4.0.0</modelVersion>{form.format('lab', 'kafka', 1)}"
        f"<dependencies>{jars}</dependencies></project>"
    )
    goal = ("dependency:copy-dependencies", f"-DoutputDirectory={target}")
    debian.run_here(["mvn", "--batch-mode", "--file", str(pom), *goal])
