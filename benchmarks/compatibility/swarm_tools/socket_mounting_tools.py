"""Tools that are services and mount the socket: swarm-cronjob, Dozzle and Portainer's agent."""

from __future__ import annotations

import base64
import json
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

from benchmarks.compatibility.swarm_tools.cluster import FOLDER, HOSTS, Scene, settled
from tests.lab import BUSYBOX

__all__ = ["cronjob", "dozzle", "portainer_agent"]

TICK_S: Final = 10
TICKS: Final = 4
_JOB: Final = f"""
    image: {BUSYBOX.reference}
    command: [sh, -c, 'date +%s >> /ticks/$$0', NAME]
    volumes: ["{FOLDER}:/ticks"]
    deploy:
      replicas: 0
      restart_policy: {{condition: none}}
      placement: {{constraints: [node.role == manager]}}
      labels:
        swarm.cronjob.enable: "true"
        swarm.cronjob.schedule: "*/{TICK_S} * * * * *"
"""
CRONJOB: Final = f"""
version: "3.8"
services:
  cronjob:
    image: tool
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {{placement: {{constraints: [node.role == manager]}}}}
  one: {_JOB.replace("NAME", "one")}
  two: {_JOB.replace("NAME", "two")}        swarm.cronjob.replicas: "2"
"""
_BESIDE: Final = f"""
  talker:
    image: {BUSYBOX.reference}
    command: [sh, -c, 'echo said on $$NODE; sleep 1d']
    environment: {{NODE: "{{{{.Node.Hostname}}}}"}}
    stop_grace_period: 1s
    deploy: {{mode: global}}
networks:
  own: {{driver: overlay, attachable: true}}
"""
DOZZLE: Final = f"""
version: "3.8"
services:
  dozzle:
    image: tool
    environment: [DOZZLE_MODE=swarm, DOZZLE_NO_ANALYTICS=true, DOZZLE_RELEASE_CHECK_MODE=manual]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    ports: [{{target: 8080, published: 8080, mode: host}}]
    networks: [own]
    deploy: {{mode: global}}
{_BESIDE}"""
AGENT: Final = f"""
version: "3.8"
services:
  agent:
    image: tool
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - /var/lib/docker/volumes:/var/lib/docker/volumes
    ports: [{{target: 9001, published: 9001, mode: host}}]
    networks: [own]
    deploy: {{mode: global, placement: {{constraints: [node.platform.os == linux]}}}}
{_BESIDE}"""


def cronjob(scene: Scene, program: Path) -> dict[str, Any]:
    """Return how many containers ran at each tick, of a job with one and one with two replicas."""
    with scene.stack("cron", program, CRONJOB):
        first = int(time.time()) // TICK_S + 2  # by then it has started
        time.sleep((first + TICKS) * TICK_S - time.time())
        found = {}
        for name in ("one", "two"):
            times = scene.run("cat", name).stdout.split()
            runs = Counter(int(each) // TICK_S for each in times)
            found[f"runs of {name}, by tick"] = [runs[first + at] for at in range(TICKS)]
        said = scene.run("docker", "service", "logs", "--raw", "cron_cronjob")
        lines = (said.stdout + said.stderr).splitlines()
        # dray runs these jobs by itself, so the runs alone do not show that the tool works.
        has_started = sum("Start job" in line for line in lines) >= 2 * TICKS
        errors = [line for line in lines if "ERR" in line]
        return {**found, "has started them": has_started, "errors": errors[:3]}


def dozzle(scene: Scene, program: Path) -> dict[str, Any]:
    """Return of how many hosts one Dozzle shows a service's containers, and whose output."""

    def streamed(path: str) -> str:
        return scene.run("curl", "-sN", "-m", "3", f"http://127.0.0.1:8080/api/{path}").stdout

    def hosts() -> int:
        data = (line[5:] for line in streamed("events/stream").splitlines() if line[:5] == "data:")
        return len(
            {
                each["host"]
                for listed in map(json.loads, data)
                if isinstance(listed, list)
                for each in listed
                if each["labels"].get("com.docker.swarm.service.name") == "logs_talker"
            }
        )

    def heard() -> list[str]:
        asked = "labels/com.docker.swarm.service.name:logs_talker/logs/stream"
        said = streamed(f"{asked}?stdout=1&stderr=1&levels=unknown&levels=info")
        return [name for name in names if f"said on {name}" in said]

    names = [host.name for host in scene.lab.hosts]
    with scene.stack("logs", program, DOZZLE):
        return {"hosts": settled(hosts, HOSTS), "output of": settled(heard, names)}


def portainer_agent(scene: Scene, program: Path) -> dict[str, Any]:
    """Return what Portainer's server would learn from the agent of a worker."""
    headers = _signed()
    address = scene.lab.host(2).address

    def asked(path: str, *more: str) -> Any:
        url = f"https://{address}:9001/{path}"
        answer = json.loads(scene.run("curl", "-sk", "-m", "15", *headers, *more, url).stdout)
        if "message" in answer:
            raise ValueError(answer["message"])
        return answer

    def talkers() -> dict[str, str]:
        return {
            each["Portainer"]["Agent"]["NodeName"]: each["Id"]
            for each in asked("containers/json")
            if each["Labels"].get("com.docker.swarm.service.name") == "portainer_talker"
        }

    def node_of_a_far_container() -> str:
        target = ("-H", f"X-PortainerAgent-Target: {names[-1]}")
        inspected = asked(f"containers/{talkers().get(names[-1])}/json", *target)
        variables: list[str] = inspected["Config"]["Env"]
        return dict(each.split("=", 1) for each in variables)["NODE"]

    names = [host.name for host in scene.lab.hosts]
    with scene.stack("portainer", program, AGENT):
        agents = settled(lambda: sorted(each["NodeName"] for each in asked("agents")), names)
        if agents != names:
            return {"agents": agents}
        return {
            "agents": agents,
            "containers on": settled(lambda: sorted(talkers()), names),
            "inspects a container on": node_of_a_far_container(),
            "nodes": len(asked("nodes")),
            "services": sorted(each["Spec"]["Name"] for each in asked("services")),
            "running tasks": sum(each["Status"]["State"] == "running" for each in asked("tasks")),
            "is a swarm": asked("info")["Swarm"]["ControlAvailable"] and "ID" in asked("swarm"),
        }


def _signed() -> list[str]:
    """Return arguments that sign for curl as a server does; an agent trusts the first key."""
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    signature = key.sign(b"Portainer-App", ec.ECDSA(hashes.MD5()))  # noqa: S303 - its protocol
    pair = b"".join(each.to_bytes(32) for each in utils.decode_dss_signature(signature))
    return [
        *("-H", f"X-PortainerAgent-PublicKey: {public.hex()}"),
        *("-H", f"X-PortainerAgent-Signature: {base64.b64encode(pair).decode().rstrip('=')}"),
    ]
