"""Runs a scheduler and a node in this process, and plants marked values in the project shop.

Both daemons are the real ones, on etcd and the fake engine. All URLs point to the test's servers.
"""

from __future__ import annotations

import asyncio
import base64
import enum
import io
import json
import secrets
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.access.files import write_certificate
from dray.access.identity import IdentityKind
from dray.addresses import HostPort, parse_host_port
from dray.cli.base.context import Context
from dray.cli.base.exit_status import exit_code_of
from dray.cli.base.settings import CliSettings
from dray.cli.parser.builder import build_parser, import_command
from dray.client import Client
from dray.clock import SystemClock
from dray.convert import to_bytes
from dray.daemon.log import get_logger
from dray.errors import DrayError, InvalidRequest
from dray.model import ClusterRecord, GossipKey, NodeCondition
from dray.names import id_text
from dray.node.certificate.files import CertificateStore
from dray.node.runtime.interface import LogStream
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.server import Server
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord, KeyringRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.interface import Put, Txn
from dray.tls import TlsFiles
from dray.utils.polling import poll
from dray.views import (
    AlertTarget,
    BackupCredentials,
    BackupTargetSpec,
    Role,
    SyncCredentials,
    SyncSpec,
    User,
)
from tests.contract.client.deploy_keys import CA, NOW_S
from tests.contract.client.in_process_dashboard import HOST, settle
from tests.contract.client.rig import PATIENT
from tests.contract.client.task_callers import shown_by
from tests.contract.docker_api.callers import logged_in
from tests.contract.store.store_harness import PATIENT_TIMEOUTS
from tests.contract.sync.rig import run_in_background
from tests.integration.node.session_daemon import daemon
from tests.lab.ports import free_ports
from tests.support.builders import CLUSTER_ID, a_node
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.engine import FakeEngine, FakeProgram
from tests.support.servers.git import GitRemote


class Planted(enum.StrEnum):
    """The marks. No name or shape gives them away, so nothing can hide them by guessing."""

    VARIABLE = "plantedvariable"
    VARIABLE_URL = "plantedaddress"
    SECRET = "plantedfile"
    SYNC_LOGIN = "plantedgit"
    CHECKOUT_LOGIN = "plantedorigin"
    BACKUP_LOGIN = "plantedbucket"
    ALERT_URL = "plantedhook"
    REGISTRY_LOGIN = "plantedregistry"
    LOG_LINE = "plantedline"
    LOGGED_VARIABLE = "plantedechovariable"  # the program prints it, and the next one
    LOGGED_SECRET = "plantedechofile"


USERS = {
    "root": (Role.ADMIN, ()),
    "deployer": (Role.DEPLOYER, ("shop",)),
    "tenant": (Role.TENANT, ("shop",)),
    "operator": (Role.OPERATOR, ()),
    "viewer": (Role.VIEWER, ()),
    "other-deployer": (Role.DEPLOYER, ("bank",)),
    "other-tenant": (Role.TENANT, ("bank",)),
}
REGISTRY_AUTH = base64.b64encode(f"ci:{Planted.REGISTRY_LOGIN}".encode()).decode()
_OUTPUT = f"fatal {Planted.LOG_LINE} with {Planted.LOGGED_VARIABLE} and {Planted.LOGGED_SECRET}"
_FAILING = FakeProgram(exit_code=3, output=((LogStream.STDERR, _OUTPUT.encode()),))
_SEALING_KEY = b"s" * KEY_BYTES
_SHORTENED = {
    "features.alerts.loop.POLL_INTERVAL_S": 0.1,
    "features.alerts.dispatcher.GROUP_WAIT_S": 0.0,
    "features.alerts.dispatcher.GROUP_WAIT_MAX_S": 0.0,
    "features.alerts.dispatcher.MESSAGE_INTERVAL_MIN_S": 0.0,
    "features.projects.core.problems.CRASH_LOOP_GRACE_S": 0.0,
    "features.projects.core.problems.FAILURE_GRACE_S": 0.0,
    "features.sync.core.status.ERROR_GRACE_S": 0.0,
}
FAILING_SUBJECTS = {"shop/worker", "shop/sick", "sync shop"}


def find_planted(text):
    """Return the marks in a text."""
    found = {mark for mark in Planted if mark in text}
    return found | {Planted.REGISTRY_LOGIN} if REGISTRY_AUTH in text else found


async def wait_until(holds, what):
    """Wait until an asynchronous condition holds."""
    async for _ in poll(SystemClock(), 0.05, HANG_TIMEOUT_S):
        if await holds():
            return
    raise AssertionError(f"timeout: {what}")


class _ExposedServer(Server):
    """A scheduler that lets the test reach its mirror and its certificates."""

    environment = None

    async def _run_background_loops(self, parts, app):
        self.environment = app.environment
        await super()._run_background_loops(parts, app)


class PlantedCluster:
    """The cluster, as far as the helpers of the other contract tests need one.

    Attributes:
        alerts: The bodies that the webhook has received, by path.
        setup_output: What both deployments printed, and the errors for URLs with a password.
        tls: The certificate of each user.
    """

    def __init__(self, directory):
        self.directory = directory
        self.address, self.metrics_address = (HostPort("127.0.0.1", p) for p in free_ports(2))
        self.engine = FakeEngine(SystemClock().unix_s, programs={("fail",): _FAILING})
        self.alerts, self.setup_output, self.tls, self.settings = {}, [], {}, {}
        self.sync_spec = None
        self.schedulers, self.server, self._repository = [], "", None

    @property
    def first(self):
        """The only scheduler."""
        return self.schedulers[0]

    def client(self, user):
        """Return a user's client."""
        return Client([self.address], tls=self.tls[user], limits=PATIENT)

    async def run_command(self, user, line):
        """Return the exit status of a command in the checkout, and all that it has printed."""
        output = io.StringIO()
        environment = {
            "HOME": str(self.directory / user),
            "COMPOSE_FILE": str(self.directory / "shop/compose.yaml"),
            "DOCKER_HOST": f"unix://{self.directory}/no-engine.sock",
            "DOCKER_AUTH_CONFIG": json.dumps({"auths": {self.server: {"auth": REGISTRY_AUTH}}}),
        }

        def run():
            args = build_parser().parse_args(line.split())
            context = Context(CliSettings.load(vars(args), environment), *[_Output(output)] * 2)
            try:
                return import_command(args.verb).run(args, context)
            except DrayError as error:
                print(error, file=output)
                return exit_code_of(error)

        return await asyncio.to_thread(run), output.getvalue()

    async def receive_alert(self, reader, writer):
        """Keep the body of one request."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = int(head.partition("content-length: ")[2].partition("\r")[0] or 0)
        self.alerts.setdefault(head.split()[1], []).append(await reader.readexactly(length))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    def list_alerts(self, target):
        """Return the messages to one target."""
        return [json.loads(body) for body in self.alerts.get(f"/{Planted.ALERT_URL}/{target}", ())]

    def write_checkout(self, version, *, is_planted=True):
        """Write the project's files; from version 2 on, two of its services fail."""
        variable, url, secret = (
            f"{mark if is_planted else 'unmarked'}{version}"
            for mark in (Planted.VARIABLE, Planted.VARIABLE_URL, Planted.SECRET)
        )
        service = {
            "image": f"{self.server}/web:1",
            "environment": {
                "COLOUR": variable,
                "UPSTREAM": f"postgres://app:{url}@db/shop",
                "FLAVOUR": Planted.LOGGED_VARIABLE if is_planted else "unmarked",
            },
            "secrets": ["first", "second"],
            "configs": ["page"],
            "restart": "always",
            "deploy": {"update_config": {"failure_action": "continue", "monitor": "10ms"}},
        }
        failing = ["fail"] if version > 1 else ["serve"]
        check = {"test": ["CMD", *failing], "interval": "10ms", "retries": 1}
        services = {
            "web": service,
            "worker": service | {"command": failing},
            "sick": service | ({"healthcheck": check} if version > 1 else {}),
        }
        declared = {name: {"file": name} for name in ("first", "second")}
        if version == 1:  # as a CI runner clones it
            origin = f"http://ci:{Planted.CHECKOUT_LOGIN}@{self.server}/shop.git"
            self._repository = GitRemote(self.directory / "shop")
            self._repository.git("remote", "add", "origin", origin)
        parts = {"services": services, "secrets": declared, "configs": {"page": {"content": "hi"}}}
        text = json.dumps({"name": "shop", **parts})
        files = {"compose.yaml": text, "first": secret, "second": Planted.LOGGED_SECRET}
        self._repository.commit(files)


class _Output(io.TextIOBase):
    """Collects text, and the bytes that `dray logs` writes."""

    def __init__(self, collected):
        self.write = collected.write
        self.buffer = SimpleNamespace(
            write=lambda data: collected.write(data.decode()), flush=lambda: None
        )


async def _seed_store(cluster, etcd):
    """Write a cluster with a CA, a node, and a backup target that no node has to open."""
    sealer = Sealer(_SEALING_KEY, secrets.token_bytes)
    node = replace(a_node(1), node_id=id_text(b"n" * 16))
    login = Planted.BACKUP_LOGIN
    credentials = BackupCredentials(f"{login}-passphrase", f"{login}-id", f"{login}-key")
    spec = BackupTargetSpec(f"s3:http://{cluster.server}/bucket")
    records = {
        keys.CLUSTER_KEY: ClusterRecord(CLUSTER_ID),
        keys.GOSSIP_KEYRING_KEY: KeyringRecord((GossipKey(0, b"k" * 32, primary=True),)),
        keys.CA_KEY: AuthorityRecord((encrypt_ca(CA, sealer, NOW_S),), ()),
        keys.node_key(node.node_id): node,
        keys.backup_target_key("s3"): sealer.seal(
            BackupTargetRecord("s3", spec, to_bytes(credentials))
        ),
        **{keys.user_key(name): User(name, *rights) for name, rights in USERS.items()},
    }
    puts = [Put(key, encode(record)) for key, record in records.items()]
    puts.append(Put(keys.node_name_key(node.name), node.node_id.encode()))
    store = EtcdStore([parse_host_port(etcd.endpoints[0])], None, limits=PATIENT_TIMEOUTS)
    try:
        await store.commit(Txn((), tuple(puts)))
    finally:
        await store.close()
    return node


def _prepare_daemons(cluster, etcd, node):
    """Return the scheduler's settings and the node's certificate."""
    directory = cluster.directory
    (directory / "secrets.key").write_bytes(_SEALING_KEY)
    (directory / "scheduler.toml").touch()
    flags = {
        "etcd": f"http://{etcd.endpoints[0]}",
        "listen": cluster.address,
        "advertise": cluster.address,
        "metrics-listen": cluster.metrics_address,
        "data": directory / "scheduler",
        "secrets-key": directory / "secrets.key",
        "lease-ttl-s": 60,
    }
    arguments = [f"--{name}={value}" for name, value in flags.items()]
    files = TlsFiles(directory / "node.pem", directory / "node.key", directory / "ca.pem")
    write_certificate(files, shown_by(CA, IdentityKind.NODE, node.node_id))
    (directory / "node").mkdir()
    settings = SchedulerSettings.load(arguments, {}, default_file=directory / "scheduler.toml")
    return settings, CertificateStore(files)


async def _start_daemons(cluster, etcd, stack):
    node = await _seed_store(cluster, etcd)
    settings, certificate = await asyncio.to_thread(_prepare_daemons, cluster, etcd, node)
    server = _ExposedServer(settings, log=get_logger("scheduler"))
    scheduler = await stack.enter_async_context(AsyncExitStack())
    await scheduler.enter_async_context(run_in_background(server.run()))

    async def leads():
        return server.environment is not None and server.environment.is_leader

    await wait_until(leads, "a leader")
    parts = {name: getattr(server.environment, name) for name in ("mirror", "certificates")}
    cluster.schedulers.append(
        SimpleNamespace(address=cluster.address, clock=SystemClock(), **parts)
    )
    await stack.enter_async_context(
        daemon(
            cluster.directory / "node", cluster.engine, (cluster.address,), certificate=certificate
        )
    )
    stack.push_async_callback(scheduler.aclose)  # first, or it would probe the node's fixed port
    for name, rights in USERS.items():
        cluster.settings[name], cluster.tls[name] = await logged_in(
            cluster, CA, User(name, *rights), cluster.directory / name
        )


async def _deploy_twice(cluster, root):
    async def is_node_ready():
        return (await root.list_nodes()).nodes[0].condition is NodeCondition.READY

    await wait_until(is_node_ready, "the node")
    for version, line in ((1, "up"), (2, "up -d")):
        await asyncio.to_thread(cluster.write_checkout, version)
        status, output = await cluster.run_command("root", line)
        assert status == 0, output
        cluster.setup_output.append(output)
    # What a dry run prints from now on has come from the cluster.
    await asyncio.to_thread(cluster.write_checkout, 3, is_planted=False)


async def _add_urls(cluster, root, git_url, git_ca):
    """Add a sync whose server repeats the login that it refuses, and two alert targets."""
    credentials = SyncCredentials(password=Planted.SYNC_LOGIN, ca_certificates=git_ca)
    spec = cluster.sync_spec = SyncSpec(f"{git_url}/shop", interval_s=3_600.0)
    await root.set_sync("shop", spec, credentials, replace=True)
    with_login = SyncSpec(spec.url.replace("//", f"//git:{Planted.SYNC_LOGIN}@"))
    bucket = BackupTargetSpec(f"s3:http://id:{Planted.BACKUP_LOGIN}@{cluster.server}/bucket")
    for refused in (
        lambda: root.set_sync("bank", with_login),
        lambda: anext(root.set_backup_target("other", bucket, BackupCredentials("x" * 20))),
        lambda: root.set_alert_target(f"http://{cluster.server}/{Planted.ALERT_URL} x"),
    ):
        with pytest.raises(InvalidRequest) as caught:
            await refused()
        cluster.setup_output.append(str(caught.value))

    async def have_all_failed():
        return {item.subject for item in (await root.list_problems()).problems} >= FAILING_SUBJECTS

    async def are_alerts_sent():
        return all(
            {
                problem["subject"]
                for alert in cluster.list_alerts(name)
                for problem in alert["problems"]
            }
            >= FAILING_SUBJECTS
            for name in ("plain", "logs")
        )

    await wait_until(have_all_failed, "the problems")
    url = f"http://dray:{Planted.ALERT_URL}@{cluster.server}/{Planted.ALERT_URL}"
    await asyncio.gather(
        root.set_alert_target(f"{url}/plain", AlertTarget("plain")),
        root.set_alert_target(f"{url}/logs", AlertTarget("logs", includes_logs=True)),
    )
    await wait_until(are_alerts_sent, "the alerts")


@asynccontextmanager
async def run_planted_cluster(directory, etcd, git_server, monkeypatch):
    """Yield the cluster once its failures have been sent as alerts."""
    for name, duration_s in _SHORTENED.items():
        monkeypatch.setattr(f"dray.scheduler.{name}", duration_s)
    monkeypatch.setattr("dray.scheduler.server.is_loopback", lambda _: False)  # so it uses its CA
    monkeypatch.setattr("dray.scheduler.features.web.core.settings._check_host", lambda *_: None)
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    cluster = PlantedCluster(directory)
    async with AsyncExitStack() as stack:
        http = await asyncio.start_server(cluster.receive_alert, "127.0.0.1")
        await stack.enter_async_context(http)
        cluster.server = f"127.0.0.1:{http.sockets[0].getsockname()[1]}"
        cluster.engine.images[f"{cluster.server}/web:1"] = cluster.engine.platform
        await _start_daemons(cluster, etcd, stack)
        async with cluster.client("root") as root:
            await _deploy_twice(cluster, root)
            await _add_urls(cluster, root, *git_server)
            await root.update_web(host=HOST)  # without an ingress, which would need a proxy
        monkeypatch.setattr("dray.scheduler.features.alerts.loop.POLL_INTERVAL_S", 60.0)
        await settle(cluster)
        yield cluster
