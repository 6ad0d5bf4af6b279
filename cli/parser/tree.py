"""Lists the commands, for help, completion, reference and man page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

VERB_HELP_GROUPS: Final[Mapping[str, Mapping[str, str]]] = {
    "Project": {
        "up": "deploy or update a project from its Compose file",
        "build": "build the images of a project, without deploying them",
        "pull": "pull newer images for the next deployment, or list them",
        "push": "push the built images of a project to their registries",
        "create": "deploy a project without starting its services",
        "watch": "deploy a project, and update it when its files change",
        "down": "stop and remove a project, or some services",
        "ls": "list projects",
        "config": "validate and print a Compose file",
    },
    "Service": {
        "scale": "set the number of replicas of services",
        "stop": "stop services without removing them",
        "start": "start stopped services again",
        "restart": "restart the containers of services in turn",
        "kill": "kill the containers of services, or send them a signal",
        "pause": "freeze the containers of services",
        "unpause": "let paused containers continue",
        "rm": "remove stopped services",
        "sync": "deploy a project from a git branch on every push",
        "history": "list the revisions of a service",
        "diff": "show the differences between two revisions",
        "revert": "roll back a service, or the last deployment",
        "promote": "continue a canary or blue-green update now",
        "run": "run a job now, or a command in a new container",
        "wait": "wait until containers exit, and return their exit code",
        "jobs": "list jobs, with their last and next runs",
        "ingress": "route host names to services, with HTTPS",
    },
    "Troubleshooting": {
        "status": "show the state of the cluster, and its problems",
        "ps": "list the tasks of services, and their state",
        "logs": "show the logs of services",
        "exec": "run a command in a running container",
        "cp": "copy files to or from a container",
        "port": "show the published ports of a service",
        "port-forward": "forward a local port to a container",
        "explain": "explain why a service is not running as specified",
        "events": "list what happened in the cluster, and why",
        "metrics": "show usage and requests of the last eight days",
        "doctor": "find closed ports and missing programs on the nodes",
        "dns": "show how a node resolves a name, and why",
        "top": "show live CPU and memory usage of nodes and tasks",
        "stats": "show the usage of containers, as docker compose does",
        "ui": "browse and manage the cluster in a terminal UI",
        "web": "serve a dashboard for you or for your team",
    },
    "Storage": {
        "volume": "list, back up, restore and move your data",
        "volumes": "list the volumes of a project, as docker compose does",
        "backup-target": "manage the places where backups are stored",
        "images": "list the images on the nodes",
        "system": "show disk usage on the nodes, and prune unused data",
    },
    "Cluster": {
        "node": "add, list, drain and remove nodes",
        "alert": "send problems to chat, mail or a webhook",
        "cluster upgrade": "upgrade dray on all nodes, or roll it back",
        "cluster risks": "show what losing a node or zone would take down",
        "cluster protect": "back up and replicate all data by default",
        "cluster cost": "show what projects cost, and unneeded nodes",
        "cluster rebalance": "spread tasks evenly over nodes, or empty nodes",
        "cluster failover-delay": "show or set the failover delay for lost nodes",
        "cluster reboot": "reboot the hosts one at a time",
        "cluster allow": "open the managers' firewalls to a teammate or CI",
        "cluster network": "encrypt traffic between nodes, or switch IPv6",
        "cluster ca": "rotate the cluster's certificate authority (CA)",
        "cluster save-state": "save the cluster's state and keys, but no volumes",
        "cluster restore-state": "restore a cluster from its saved state",
        "cluster recover-admin": "log in as an admin, as root on a manager",
        "cluster recover-quorum": "continue with this manager after quorum is lost",
    },
    "Setup": {
        "init": "create a cluster on a host over ssh, or on this one",
        "join": "add this host to a cluster",
        "leave": "remove this node from its cluster",
        "readdress": "update the cluster after this node's address changed",
        "bundle": "make a bundle of this version for Linux hosts",
        "install": "install a bundle of dray on this host",
        "dev": "run a one-node cluster for development",
    },
    "Access": {
        "login": "log in to a cluster with a token",
        "context": "list clusters, and choose the one that commands use",
        "whoami": "show your user name and role",
        "token": "create, list and revoke join and login tokens",
        "user": "add, change and remove users",
        "deploy-key": "create, list and revoke keys for CI jobs",
        "secrets": "list secrets, or rotate the key that encrypts them",
        "registry": "list or remove the registry logins of a project",
    },
    "Daemon and migration": {
        "daemon": "run this node's daemons, on a host without systemd",
        "scheduler": "run a scheduler on this host",
        "docker-api": "serve the Docker API of the whole cluster",
        "compose": "run a command of docker compose, with Compose's output",
        "import": "take over a running Compose project, or the stacks of a Swarm",
        "export": "hand a project's data back to Docker Compose",
        "secure": "add certificates to a cluster that has none",
    },
    "Other": {
        "schema": "print the JSON Schema of Compose files, for editors",
        "completion": "print a completion script for a shell",
        "support-bundle": "collect logs and status for a bug report",
        "version": "show the versions of this command and of the cluster",
    },
}
"""The sections of `dray help --all`: verbs with their one-line summaries."""

VERBS: Final[Mapping[str, str]] = {
    verb: summary for verbs in VERB_HELP_GROUPS.values() for verb, summary in verbs.items()
}
"""Every verb with its summary. The module of the same name in `dray.cli.commands` implements it."""

PREFIXES: Final = {"cluster": "upgrade, rebalance, encrypt, save or recover the cluster"}
"""The first words of the verbs that have two, with their summaries."""

SHORT_HELP_GROUPS: Final = {
    "Project": "up down ls config scale restart revert run",
    "Troubleshooting": "status ps logs exec explain events doctor ui web",
    "Management": "init cluster node volume backup-target ingress sync alert secrets",
    "Access": "login context user deploy-key",
}
"""The sections of `dray --help`, which must fit on a screen."""


def list_verbs_after(prefix: str) -> dict[str, str]:
    """Return the words that may follow a prefix, with their summaries; for "", the first words."""
    return {
        name.rpartition(" ")[2]: summary
        for name, summary in {**VERBS, **PREFIXES}.items()
        if name.rpartition(" ")[0] == prefix
    }
