"""Traefik's Docker provider routes to the containers of all nodes, also when nodes are lost."""

from __future__ import annotations

from typing import Final

import pytest

from tests.e2e.hosts import machines
from tests.lab import WEB, Host, upstream
from tests.lab.fixtures import LabFactory
from tests.lab.images import Image, image_archive, program_files
from tests.lab.wait import wait_for

IMAGE: Final = "dray-test/edge:1"
# No label names a port: it comes from the image's EXPOSE. `web` has Traefik's default rule.
SITE: Final = f"""
name: site
services:
  edge:
    image: {IMAGE}
    restart: always
    command:
      - --global.checkNewVersion=false
      - --providers.docker.exposedByDefault=false
      - --providers.docker.network=public
      - --entryPoints.web.address=:80
    ports: [{{target: 80, published: 8080, mode: host}}]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy: {{placement: {{constraints: [node.hostname == host2]}}}}
  web:
    image: {WEB.reference}
    restart: always
    labels: [traefik.enable=true]
    deploy: {{mode: global}}
networks:
  default: {{name: public}}
"""
BLOG: Final = f"""
name: blog
services:
  app:
    image: {WEB.reference}
    restart: always
    labels: [traefik.enable=true, "traefik.http.routers.blog.rule=Host(`blog.test`)"]
    healthcheck: {{test: [CMD, "true"], interval: 1s}}
    networks: [default, public]
    deploy: {{placement: {{constraints: [node.hostname != host1, node.hostname != host2]}}}}
networks:
  public: {{external: true}}
"""


def count_backends(proxy: Host, name: str) -> int:
    """Return how many containers serve eight requests; 0 if one of those fails."""
    command = ["curl", "-sf", "--fail-early", "-m", "2", "-H", f"Host: {name}"]
    result = proxy.exec([*command, *["http://127.0.0.1:8080/"] * 8], check=False)
    return 0 if result.returncode else len(set(result.stdout.split()))


@pytest.mark.timeout(400)
def test_routes_follow_a_failover_and_outlast_the_leader(lab_factory: LabFactory) -> None:
    """Two projects stay reachable, even after the proxy reboots while there is no manager."""
    program = upstream.build("traefik-3.7") / "traefik"
    image = Image(IMAGE, program_files(str(program)), {"Entrypoint": ["/bin/traefik"], "Cmd": []})
    lab = lab_factory(4)
    manager, proxy, *others = lab.hosts

    def wait_for_backends(name: str, count: int) -> None:
        wait_for(lambda: count_backends(proxy, name) == count, f"{count} of {name}", deadline_s=60)

    with machines(lab, HOME="/run") as cluster:
        cluster.form(managers=1)
        proxy.load_images(image_archive([image]))
        for text in (SITE, BLOG):
            manager.exec(["tee", "/run/compose.yaml"], stdin_text=text)
            cluster.dray(manager, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        wait_for_backends("web-site", 4)
        wait_for_backends("blog.test", 1)

        next(host for host in others if host.containers("dray.service=app")).power_off()
        wait_for_backends("web-site", 3)
        wait_for_backends("blog.test", 1)

        manager.power_off()
        assert count_backends(proxy, "blog.test") == 1
        proxy.power_off()
        proxy.boot()
        cluster.run(proxy, HOME="/run")
        wait_for_backends("blog.test", 1)
