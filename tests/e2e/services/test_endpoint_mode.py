"""A service's name answers the other way soon after `endpoint_mode` has changed."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

import dns.message
import dns.rdatatype
import pytest

from tests.e2e.cluster import Cluster
from tests.lab import Host

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    stop_grace_period: 0s
    deploy:
      replicas: 2
      endpoint_mode: {mode}
      placement: {{preferences: [{{spread: node.hostname}}]}}
"""
# Runs on a host: asks its DNS again and again, and prints when each answer came, and the answer.
ASK: Final = """
import socket, sys, time
asked = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
asked.connect((sys.argv[1], 53))
asked.settimeout(0.5)
while True:
    try:
        asked.send(bytes.fromhex(sys.argv[2]))
        print(time.time(), asked.recv(4096).hex(), flush=True)
    except OSError:
        pass
    time.sleep(0.02)
"""
FOLLOWS_WITHIN_S: Final = 10.0  # far below a second on a machine that has nothing else to do


@pytest.mark.timeout(300)
def test_dns_switches_between_vip_and_task_addresses_with_endpoint_mode(
    cluster: Cluster, tmp_path: Path
) -> None:
    """On every node, with the same tasks: one address of the service, or those of its tasks."""
    lab = cluster.lab
    with contextlib.ExitStack() as stack:
        cluster.up(COMPOSE.format(mode="vip"), "--timeout", "60s")
        tasks = {task["task_id"]: str(task["address"]) for task in cluster.tasks("shop", "web")}
        own = set(tasks.values())
        assert len(own) == 2
        asked = [stack.enter_context(_asking(host, tmp_path / host.name)) for host in lab.hosts]
        cluster.wait(lambda: all(_is_told(path, own, "vip") for path in asked), "it has an address")
        for mode in ("dnsrr", "vip"):
            cluster.up(COMPOSE.format(mode=mode), "--timeout", "60s")
            is_told = partial(_is_told, own=own, mode=mode)
            cluster.wait(lambda: all(map(is_told, asked)), f"names are as {mode} has them")  # noqa: B023
            created = [each["created"] for each in cluster.json("history", "shop/web")]
            stored_s = datetime.fromisoformat(max(created)).timestamp()
            late_s = [_since_s(path, own, mode) - stored_s for path in asked]
            print(f"{mode}: names follow within {max(late_s):.3f} s")
            assert max(late_s) < FOLLOWS_WITHIN_S
        assert {task["task_id"] for task in cluster.tasks("shop", "web")} == set(tasks)


@contextlib.contextmanager
def _asking(host: Host, path: Path) -> Iterator[Path]:
    """Ask a host's DNS for the service until the block ends; the answers are in the file."""
    query = dns.message.make_query("web.shop.dray.internal.", "A").to_wire().hex()
    words = host.exec(["ip", "-4", "-o", "address", "show", "dev", "dray0"]).stdout.split()
    gateway = words[words.index("inet") + 1].partition("/")[0]
    with path.open("wb") as file:
        process = host.popen([sys.executable, "-I", "-S", "-c", ASK, gateway, query], stdout=file)
    try:
        yield path
    finally:
        process.kill()
        process.wait()


def _answers(path: Path) -> list[tuple[float, set[str]]]:
    """Return when the host's DNS has answered, and the addresses."""
    found = []
    for line in path.read_text().split("\n")[:-1]:
        at_s, answer = line.split()
        entries = dns.message.from_wire(bytes.fromhex(answer)).answer
        addresses = {
            item.address for each in entries if each.rdtype == dns.rdatatype.A for item in each
        }
        found.append((float(at_s), addresses))
    return found


def _fits(addresses: set[str], own: set[str], mode: str) -> bool:
    return addresses == own if mode == "dnsrr" else len(addresses) == 1 and not addresses & own


def _is_told(path: Path, own: set[str], mode: str) -> bool:
    """Return whether the newest answer is as the mode has it."""
    answers = _answers(path)
    return bool(answers) and _fits(answers[-1][1], own, mode)


def _since_s(path: Path, own: set[str], mode: str) -> float:
    """Return when the last answer came that was not as the mode has it."""
    return max(at_s for at_s, addresses in _answers(path) if not _fits(addresses, own, mode))
