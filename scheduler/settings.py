"""Defines and validates the settings of `dray scheduler run`."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from dray.access.authority import CERTIFICATE_VALIDITY_S
from dray.addresses import HostPort, ServiceUrl
from dray.cluster.ports import SCHEDULER_METRICS_PORT
from dray.daemon.setting_types import (
    ADDRESS_AND_PORT,
    DIRECTORY,
    DURATION_S,
    INTEGER,
    LABELS,
    PATH,
    SECRET,
    SERVICE_URLS,
    SWITCH,
    TEXT,
    Secret,
)
from dray.daemon.settings import DaemonSettings, SettingsConflict, declare
from dray.errors import InvalidRequest
from dray.model import StringMap
from dray.scheduler.planning.node_classes import parse_node_classes
from dray.scheduler.planning.placement import PlacementRules


@dataclass(frozen=True, kw_only=True)
class SchedulerSettings(DaemonSettings):
    """Run a scheduler: it serves the API, and leads the cluster when it is elected."""

    program: ClassVar[str] = "scheduler"

    etcd: tuple[ServiceUrl, ...] = declare(
        SERVICE_URLS,
        description="Client URLs of etcd, all members of one cluster. If you list only one of "
        "three members, dray stops working when that member stops.",
    )
    listen: HostPort = declare(
        ADDRESS_AND_PORT,
        description="Address on which to serve the API and the nodes. On other addresses than "
        "loopback it needs TLS or --insecure.",
    )
    advertise: HostPort = declare(
        ADDRESS_AND_PORT,
        description="Address at which nodes, users and other schedulers reach this one. Danger: if "
        "the others cannot reach it, they cannot reach the leader.",
    )
    data_dir: Path = declare(
        DIRECTORY,
        Path("/var/lib/dray/scheduler"),
        flag="--data",
        description="Directory for what must survive a restart: this scheduler's id, the "
        "highest epoch that it has seen, and the history of metrics.",
    )
    lease_ttl_s: float = declare(
        DURATION_S,
        5.0,
        at_least=2.0,
        at_most=60.0,
        description="How long a silent leader keeps its role, 2 s to 60 s. With a shorter time, "
        "another scheduler takes over sooner. Below 3 s, a healthy leader can lose its role if "
        "etcd's disk is slow.",
    )
    etcd_user: str = declare(TEXT, "", description="User of etcd; empty: none.")
    etcd_password: Secret = declare(
        SECRET,
        Secret(""),
        description="Password of etcd_user. Not a flag, as others can see command lines.",
    )
    etcd_cert: Path | None = declare(
        PATH,
        None,
        description="Client certificate for etcd (PEM), if etcd asks for one (--client-cert-auth).",
    )
    etcd_key: Path | None = declare(PATH, None, description="Private key of etcd_cert (PEM).")
    etcd_ca: Path | None = declare(
        PATH, None, description="CA of etcd's certificates (PEM); needed with https URLs."
    )
    secrets_key: Path | None = declare(
        PATH,
        None,
        description="File with the key that encrypts secrets in etcd: 32 random bytes. Use the "
        "same key on all schedulers, and do not store it with backups of etcd. Without it secrets "
        "are stored unencrypted. Danger: if the file is lost, so are the secrets. The file may "
        "contain several keys, one after another. The first key is used to encrypt, and any of "
        "them can decrypt. `dray secrets rotate` writes these keys.",
    )
    certificate_life_s: float = declare(
        DURATION_S,
        CERTIFICATE_VALIDITY_S,
        at_least=60.0,
        at_most=365 * 86_400.0,
        description="How long certificates of the cluster are valid; nodes renew theirs when a "
        "third of that is left. Danger: a longer time also keeps a stolen one valid. A "
        "node that was off for longer has to join again.",
    )
    backup_dir: Path = declare(
        PATH,
        Path("/var/lib/dray/manager/backups"),
        description="Directory in which a manager stores its daily backups, if the cluster uses "
        "managed etcd. They are encrypted with secrets_key. If you choose another directory, add "
        "it to ReadWritePaths in the systemd unit.",
    )
    backup_hour: int = declare(
        INTEGER,
        2,
        at_least=0,
        at_most=23,
        description="Hour of the day, in UTC, at which the first manager makes its backup; each of "
        "the others follows 10 minutes after the one before.",
    )
    backup_keep: int = declare(
        INTEGER,
        7,
        at_least=0,
        at_most=1_000,
        description="How many daily backups to keep, each as large as etcd's database. 0: none.",
    )
    metrics_listen: HostPort = declare(
        ADDRESS_AND_PORT,
        HostPort("127.0.0.1", SCHEDULER_METRICS_PORT),
        description="Address where Prometheus reads metrics, without TLS. Metrics contain names of "
        "projects and nodes: restrict access to the port if it is not on loopback.",
    )

    node_classes: StringMap = declare(
        replace(LABELS, metavar="NAME=RULES"),
        (),
        flag="--node-class",
        description="How much CPU and memory tasks may reserve on the nodes that have the label "
        'class=NAME, for example "cpu:200% memory:120% reserve_cpus:0.5 reserve_memory:1g". Set '
        "the same value on all schedulers. The node's reserve is subtracted first. cpu and memory "
        "are the percentages of the remainder that tasks may reserve, from 100% to 1000%. Danger: "
        "overcommitted resources can run out; with memory, the kernel then kills containers.",
    )
    preempt_across_projects: bool = declare(
        SWITCH,
        False,
        description="Whether a service with x-dray.preempt may displace tasks of lower priority of "
        "other projects too. Danger: any project can then claim the highest priority.",
    )

    on_scale: str = declare(
        TEXT,
        "",
        description="Command that the leader runs when tasks have waited for a node for 30 s, or "
        "nodes have been idle for 10 minutes; the same for all schedulers. It gets a "
        "JSON description on standard input, and has 2 minutes. Danger: it runs with the "
        "rights of the scheduler.",
    )
    on_entry_change: str = declare(
        TEXT,
        "",
        description="Command that the leader runs to move a cloud's floating IP to the node that "
        "should receive visitors; the same for all schedulers. It gets the node as JSON on "
        "standard input, and has 1 minute. Danger: it runs with the rights of the scheduler.",
    )
    acme_dns: str = declare(
        TEXT,
        "",
        description="Command that the leader runs for the DNS challenge when it orders a wildcard "
        "certificate. Set the same command on all schedulers. `COMMAND present NAME VALUE` sets a "
        "TXT record and returns when it can be seen, `COMMAND cleanup NAME VALUE` removes it; each "
        "has 5 minutes. Danger: it has the rights of the scheduler.",
    )

    sync_hosts: str = declare(
        TEXT,
        "",
        description="Git servers on private addresses from which users other than admins may sync, "
        'for example "git.internal 192.0.2.0/24 *.example.com". Set the same list on all '
        "schedulers. Danger: any user who may deploy can make the leader connect to these.",
    )
    sync_webhook_listen: HostPort | None = declare(
        ADDRESS_AND_PORT,
        None,
        description="Address on which to receive the push webhooks of syncs, over plain HTTP. "
        "Only needed if the ingress cannot serve them.",
    )
    image_cleanup_percent: int = declare(
        INTEGER,
        80,
        at_least=0,
        at_most=100,
        description="When a node's Docker disk is fuller than this percentage, dray removes the "
        "build cache, old builds, and unused images that are still available from their registry. "
        "Set the same value on all schedulers. 100 turns this off.",
    )
    prometheus_hosts: str = declare(
        TEXT,
        "",
        description="`x-dray.autoscale.prometheus` may always name a service of the same project. "
        'This setting lists the other hosts that it may name, for example "10.0.0.5 192.0.2.0/24 '
        '*.example.com", or "*" for any host. Set the same list on all schedulers. Danger: any '
        "user who may deploy can make the leader connect to these.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("on_scale", "on_entry_change", "acme_dns"):
            try:
                shlex.split(getattr(self, name))
            except ValueError as error:
                raise SettingsConflict((name,), f"{name}: {error}") from error
        try:
            parse_node_classes(self.node_classes)
        except InvalidRequest as error:
            raise SettingsConflict(("node_classes",), str(error)) from error
        if self.advertise.port == 0:
            raise SettingsConflict(
                ("advertise",), "advertise needs the port that others connect to"
            )
        if self.advertise.host in ("0.0.0.0", "::"):  # noqa: S104  (refused, not bound)
            raise SettingsConflict(("advertise",), f"nobody can connect to {self.advertise}")
        etcd_fields = ("etcd_cert", "etcd_key")
        if bool(self.etcd_cert) != bool(self.etcd_key):
            raise SettingsConflict(etcd_fields, "etcd_cert and etcd_key go together")
        if self.etcd_cert and not self.etcd_ca:
            raise SettingsConflict((*etcd_fields, "etcd_ca"), "etcd with TLS needs its CA, etcd_ca")
        if bool(self.etcd_ca) != self.etcd[0].is_tls:
            raise SettingsConflict(("etcd", "etcd_ca"), "https URLs and etcd_ca go together")
        if bool(self.etcd_user) != bool(self.etcd_password.get_secret_value()):
            raise SettingsConflict(
                ("etcd_user", "etcd_password"), "etcd_user and etcd_password go together"
            )

    @property
    def placement_rules(self) -> PlacementRules:
        """The rules for placement that these settings make."""
        return PlacementRules(
            classes=parse_node_classes(self.node_classes),
            preempts_across_projects=self.preempt_across_projects,
        )
