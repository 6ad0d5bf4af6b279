"""Reads a project's containers, events and volumes from the engines, in terms common to both."""

import hashlib
import re
import time
from dataclasses import dataclass

TEXT_BYTES_MAX = 200  # larger files are recorded by their hash


@dataclass(frozen=True)
class Labels:
    """The names of the labels that a program puts on containers and volumes."""

    project: str
    service: str
    replica: str
    volume: str


COMPOSE_LABELS = Labels(
    *(f"com.docker.compose.{key}" for key in ("project", "service", "container-number", "volume"))
)
DRAY_LABELS = Labels("dray.project", "dray.service", "dray.slot", "dray.volume")


@dataclass(frozen=True)
class Container:
    """The container of a replica at one moment."""

    id: str
    started: str
    state: str


class Observer:
    """Observes the projects whose names begin with `prefix`."""

    def __init__(self, hosts, labels, prefix):
        self._hosts, self._labels, self._prefix = hosts, labels, prefix
        self.projects = set()

    def _is_observed(self, labels):
        project = labels.get(self._labels.project, "")
        if project.startswith(self._prefix):
            self.projects.add(project)
        return project in self.projects

    def _name_replica(self, labels):
        """Return `web.1`, or `web.run` for a one-off; None for any other project's container."""
        if not self._is_observed(labels) or self._labels.service not in labels:
            return None
        service, is_run = re.subn(r"-run-\w+$", "", labels[self._labels.service])
        is_run = is_run or labels.get("com.docker.compose.oneoff") == "True"
        name = f"{service}.{'run' if is_run else labels.get(self._labels.replica)}"
        project = labels[self._labels.project]
        return name if project == self._prefix else f"{project}/{name}"

    def read_containers(self):
        """Return the newest container of each replica, and every other one that still runs."""
        from docker.errors import NotFound

        inspected = []
        for host in self._hosts:
            for listed in host.docker.api.containers(all=True):
                if name := self._name_replica(listed["Labels"]):
                    try:
                        inspected.append((name, host.docker.api.inspect_container(listed["Id"])))
                    except NotFound:
                        continue
        containers = {}
        for name, details in sorted(inspected, key=lambda pair: pair[1]["Created"], reverse=True):
            state = details["State"]
            # An exited one-off is only a leftover, which dray removes in the background.
            if not state["Running"] and (name in containers or name.endswith(".run")):
                continue
            status = state["Status"]
            if status in ("removing", "dead"):
                continue
            key = name + "+" * sum(other.rstrip("+") == name for other in containers)
            text = f"exited {state['ExitCode']}" if status == "exited" else status
            containers[key] = Container(details["Id"], state["StartedAt"], text)
        return containers

    def read_events(self, since_s):
        """Return the starts and exits since then with their times; an engine keeps 256 events."""
        filters = {"type": "container", "event": ["start", "die"]}
        return {
            (event["timeNano"], f"{event['Action']} {name}")
            for host in self._hosts
            for event in host.docker.events(
                f"{since_s:.9f}", f"{time.time():.9f}", filters, decode=True
            )
            if (name := self._name_replica(event["Actor"]["Attributes"]))
        }

    def read_volumes(self):
        """Return the contents of the files in named volumes; a second node's copy gets a `+`."""
        files = {}
        for host in self._hosts:
            for volume in host.docker.api.volumes()["Volumes"] or ():
                labels = volume["Labels"] or {}
                if not self._is_observed(labels) or "@" in labels.get(self._labels.volume, "@"):
                    continue
                root = host.outside_path(volume["Mountpoint"])
                for path in filter(lambda path: path.is_file(), root.rglob("*")):
                    name = f"{volume['Name']}/{path.relative_to(root)}"
                    files[name + "+" * (name in files)] = _summarize(path.read_bytes())
        return dict(sorted(files.items()))


def _summarize(content):
    if len(content) <= TEXT_BYTES_MAX:
        return content.decode(errors="backslashreplace")
    return f"{len(content)} bytes, {hashlib.sha256(content).hexdigest()[:12]}"


def describe_changes(before, after):
    """Return what happened to each replica's container; one that is not named is unchanged."""
    changes = {}
    for name in sorted(before.keys() | after.keys()):
        old, new = before.get(name), after.get(name)
        if new is None:
            changes[name] = "removed"
        elif old is None:
            changes[name] = f"created, {new.state}"
        elif old.id != new.id:
            changes[name] = f"replaced, {new.state}"
        elif old.started != new.started:
            changes[name] = f"restarted, {new.state}"
        elif old != new:
            changes[name] = new.state
    return changes
