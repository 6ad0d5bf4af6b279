"""Counts and times the alerts that a webhook and an SMTP server get from a real cluster.

`python -m benchmarks.cluster.alerts [--rollouts 20] [--tasks 50]` (as root) runs three managers and
a worker. Good rollouts and a short blip must send nothing, a crash loop one message within 60 s,
and a dead worker one message. A message must also survive the leader, which is killed while the
servers are down. Prints JSON; returns 1 if one of these does not hold.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import Any, Final

from benchmarks.cluster.alerts import receiver
from benchmarks.support.provenance import about
from tests.e2e.hosts import Machines, machines
from tests.lab import Lab
from tests.lab.wait import wait_for

CHANNELS: Final = ("webhook", "mail")
QUIET_S: Final = 60.0  # longer than the grace periods and the grouping together
CRASH_LOOP_S_MAX: Final = 60.0
SERVICE: Final = {"image": "dray-test/busybox:1", "init": True, "restart": "always"}
CRASHING: Final = {**SERVICE, "command": ["sh", "-c", "echo no such table: orders; exit 1"]}


class Operator:
    """The cluster, and the servers that its alerts go to."""

    def __init__(self, made: Machines) -> None:
        self.made, self.lab = made, made.lab
        self._path = self.lab.directory / "messages"
        self._seen = 0
        self.start_servers()

    def start_servers(self) -> None:
        """Start the webhook and the SMTP server."""
        with self._path.open("ab") as output:
            command = [sys.executable, "-P", receiver.__file__, self.lab.switch_address]
            self.servers = self.lab.switch_popen(command, stdout=output)

    def dray(self, *arguments: str, check: bool = True) -> str:
        """Run a command."""
        return self.made.dray(self.lab.host(1), *arguments, check=check)

    def up(self, project: str, services: dict[str, Any], *flags: str) -> None:
        """Deploy a project."""
        text = json.dumps({"name": project, "services": services})
        self.lab.host(1).exec(["tee", "/run/compose.yaml"], stdin_text=text)
        self.dray("up", "-f", "/run/compose.yaml", *flags)

    def take_messages(self, word: str = "", quiet_s: float = 0.0) -> list[dict[str, Any]]:
        """Wait for a word on each channel, and some more time; return all new messages."""

        def read() -> list[dict[str, Any]]:
            return list(map(json.loads, self._path.read_text().split("\n")[self._seen : -1]))

        wait_for(
            lambda: not word or {m["channel"] for m in read() if word in m["title"]} >= {*CHANNELS},
            f"a message with {word}",
            deadline_s=240.0,
            poll_s=1.0,
        )
        time.sleep(quiet_s)
        messages = read()
        self._seen += len(messages)
        for message in messages:
            print(message["title"], message["text"], "", sep="\n", file=sys.stderr, flush=True)
        return messages


def place(role: str, replicas: int) -> dict[str, Any]:
    """Return a service that sleeps on the nodes of a role."""
    deploy = {"replicas": replicas, "placement": {"constraints": [f"node.role == {role}"]}}
    return {**SERVICE, "command": ["sleep", "1d"], "deploy": deploy}


def measure_good_times(operator: Operator, rollouts: int) -> int:
    """Return the messages of good rollouts and a blip."""
    web = place("manager", 2)
    web["deploy"]["update_config"] = {"monitor": "1s"}
    for number in range(rollouts + 1):
        operator.up("shop", {"web": {**web, "environment": {"RELEASE": str(number)}}})
    operator.lab.host(4).cut()
    time.sleep(3.0)
    operator.lab.host(4).heal()
    return len(operator.take_messages(quiet_s=QUIET_S))


def measure_crash_loop(operator: Operator) -> dict[str, Any]:
    """Deploy a service that crashes, and remove it after its alert."""
    began_s = time.monotonic()
    operator.up("broken", {"app": CRASHING}, "-d")
    messages = operator.take_messages("broken/app")
    operator.dray("down", "-p", "broken")
    operator.take_messages("resolved")
    return {
        "after_s": round(max(message["at_s"] for message in messages) - began_s, 1),
        "has_log_line": all("no such table" in message["text"] for message in messages),
    }


def measure_dead_node(operator: Operator) -> int:
    """Return the most messages that one channel gets for the worker's power cut."""
    operator.lab.host(4).power_off()
    channels = [message["channel"] for message in operator.take_messages("host4", QUIET_S)]
    return max(map(channels.count, CHANNELS))


def measure_lost_leader(operator: Operator) -> float:
    """Return how soon after the leader's death its undelivered alert arrives."""
    operator.servers.terminate()
    operator.servers.wait()
    operator.up("late", {"app": CRASHING}, "-d")
    wait_for(lambda: "FAILING" in operator.dray("alert", "ls"), "a retry", deadline_s=120, poll_s=2)
    address = operator.made.json(operator.lab.host(1), "status")["leader"]["address"]
    next(host for host in operator.lab.hosts if address.startswith(f"{host.address}:")).power_off()
    began_s = time.monotonic()
    operator.start_servers()
    messages = operator.take_messages("dray")
    assert {m["channel"] for m in messages if "late/app" in m["text"]} == {*CHANNELS}, messages
    return round(max(message["at_s"] for message in messages) - began_s, 1)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rollouts", type=int, default=20)
    parser.add_argument("--tasks", type=int, default=50, help="on the worker, five per service")
    arguments, results = parser.parse_args(), about("alerts")
    with Lab.up(4) as lab, machines(lab) as made:
        made.form(3)
        operator, host = Operator(made), lab.switch_address
        try:
            operator.dray("alert", "add", f"http://{host}:{receiver.HTTP_PORT}/", "--logs")
            mail_url = f"mailto://{host}:{receiver.SMTP_PORT}?from=a@b.test&to=c@b.test"
            operator.dray("alert", "add", mail_url, "--logs")
            operator.dray("alert", "test")
            operator.take_messages("test")
            operator.up("many", {f"s{n}": place("worker", 5) for n in range(arguments.tasks // 5)})
            results["messages_in_good_times"] = measure_good_times(operator, arguments.rollouts)
            operator.dray("status", "--check")
            results["crash_loop"] = loop = measure_crash_loop(operator)
            results["messages_for_dead_node"] = measure_dead_node(operator)
            print(operator.dray("status", "--check", check=False), file=sys.stderr)
            results["after_lost_leader_s"] = measure_lost_leader(operator)
        finally:
            operator.servers.terminate()
            print(json.dumps(results, indent=2))
    counts = (results["messages_in_good_times"], results["messages_for_dead_node"])
    return int(counts != (0, 1) or loop["after_s"] > CRASH_LOOP_S_MAX or not loop["has_log_line"])


if __name__ == "__main__":
    sys.exit(main())
