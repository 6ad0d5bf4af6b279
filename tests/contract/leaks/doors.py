"""Lists every way to read the cluster, and reads each as one user."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import socket

from dray.cli.parser.builder import build_verb_parser
from dray.cli.parser.tree import VERBS
from dray.convert import to_proto
from dray.docker_api.core import routes
from dray.names import id_bytes
from dray.tls import client_channel
from dray.views import ServiceAction
from tests.contract.client.in_process_dashboard import Server, list_requests
from tests.contract.client.raw_calls import RPCS, build_request, send_request
from tests.contract.client.rig import project_of
from tests.contract.docker_api.in_process_server import serving
from tests.contract.leaks.planted_cluster import Planted
from tests.support.builders import a_service
from tests.support.fakes.recording_engine import EngineDouble

# An admin's request gets a response. The other RPCs refuse it, and their errors are searched. Of
# those, only PromoteService and RevertProjectData can respond with a spec or a difference.
RESPONDING_RPCS = """
    ApplyCompose ApplyLargeProject ApplyProject CheckDrain CheckPermissions ControlServices Deploy
    DiffRevisions ExplainService GetAuthority GetClusterInfo GetConfig GetIngress GetLargeProject
    GetMetrics CopyMetrics
    GetNode GetProject GetProtection GetRebalancing GetReboot GetSecretsKeys GetService GetStatus
    GetSupportReport GetTakeover GetTask GetUpgrade GetWeb InspectData InspectImages
    ListAlertTargets ListBackupTargets ListComposeProjects ListDeployKeys ListDnsNames ListEvents
    ListJobs ListNodes ListProblems ListProjects ListProtectedVolumes ListRegistryLogins
    ListReleases ListReplicatedVolumes ListRevisions ListRisks ListSecrets ListServices ListStorage
    ListSyncs ListTagPins ListTasks ListTokens ListUsers LocateDirectories PauseSync
    PreviewDrainFiles PreviewVolumeFiles PullImages RemoveDnsNames RemoveOrphans RemoveProject
    RemoveStorage RemoveSync RemoveWebSessions ReplaceAuthority RestartServices RetireAuthorities
    RetireSecretsKeys RevertProject RevertService RotateGossipKey RotateSecretsKey RunService
    RunSync ScaleServices SetAlertTarget SetNetworkEncryption SetSecret SetSync SetTagPins
    SnapshotProject StreamLogs TearDownProject TestAlertTarget UpdateCluster UpdateEntry UpdateNode
    UpdateProtection UpdateRebalancing UpdateWeb Wait Watch UpdateIngress UpdateSync GetBuildLog
"""
REFUSING_RPCS = """
    AddDnsNames BackUpCluster BackUpVolume CancelVolumeOperation CopyFromTask CopyToTask CopyVolume
    CreateDeployKey CreateToken CreateWebLink CreateWebSession DismissLostWrites DownloadBundle
    EndTakeover ExchangeDeployKey Exec ExplainDns FetchImage ForkVolume ForwardPort GetDaemonLogs
    GetWebSession IssueNodeLogin Join ListBackups ListMembers LoadImage MoveVolume PlanRebalance
    PromoteReplica PromoteService ReadComposeFile RecoverVolume RemoveAlertTarget RemoveBackupTarget
    RemoveBackups RemoveDeployKey RemoveKeptSecret RemoveNode RemoveToken RemoveUser
    RenewCertificate RenewIngressCertificates RestoreVolume RevertProjectData SendDirectory
    SetBackupTarget SetNodeLogin SetSilence SetUser StartReboot StartTakeover StartUpgrade
    StartWebLogin StopRun TransferVolume UpdateDirectory UpdateReboot UploadBundle VerifyBackup
"""
# The arguments with which a command changes nothing. Each also runs with `--format json` and with
# `--show-values`, if it has them.
ARGUMENTS_BY_COMMAND = {
    **dict.fromkeys(
        """
        ls, status, ps, doctor, events, jobs, volumes, images, whoami, version, sync ls, alert ls,
        ingress status, web status, volume ls, backup-target ls, system df, node ls, token ls,
        user ls, deploy-key ls, secrets ls, secrets show, registry ls, cluster risks, cluster cost,
        cluster protect, cluster rebalance, cluster failover-delay, cluster network status,
        cluster ca show, cluster upgrade, context ls, context show, history
        """.replace("\n", " ").split(","),
        "",
    ),
    "up": "--dry-run",
    "sync logs": "shop",
    "create": "--dry-run",
    "scale": "--dry-run web=2",
    "revert": "--dry-run shop/web 1",
    "config": "--deployed shop",
    "diff": "shop/web",
    "explain": "shop/worker",
    "logs": "shop/worker",
    "metrics": "shop/worker",
    "port": "shop/web",
    "top": "--once",
    "compose": "ps --all --format json",
    "node orphans": "n1",
    "node members": "n1",
    "volume list-backups": "shop",
}
ARGUMENTS_BY_COMMAND = {name.strip(): line for name, line in ARGUMENTS_BY_COMMAND.items()}
# They change something, enter a container, wait, need a terminal, or work on a host. What they
# print of the cluster comes from the RPCs above.
UNREAD_COMMANDS = """
    alert add, alert rm, alert silence, alert test, alert unsilence, backup-target add,
    backup-target rm, backup-target rm-backup, backup-target save-state, build, bundle,
    cluster allow, cluster ca replace, cluster network encrypt, cluster network ipv6,
    cluster network rotate-key, cluster reboot, cluster recover-admin, cluster recover-quorum,
    cluster restore-state, cluster save-state, completion, context renew, context rm, context use,
    cp, daemon, deploy-key add, deploy-key rm, dev, dns, docker-api, down, exec, export compose,
    import compose, import swarm, ingress address, ingress disable, ingress dns, ingress enable,
    ingress health-port, ingress renew, ingress root-cert, init, install, join, kill, leave, login,
    node activate, node add, node config, node doctor, node drain, node label, node pause,
    node protect-label, node rm, node rotate-key, node run, node taint, pause, port-forward,
    promote, pull, push, readdress, registry rm, restart, rm, run, scheduler, schema, secrets rm,
    secrets rotate, secrets set, secure, start, stats, stop, support-bundle, sync add, sync pause,
    sync resume, sync rm, sync run, system prune, token create, token rm, ui, unpause, user add,
    user rm, user set, volume backup, volume cancel, volume cp, volume dismiss, volume failover,
    volume fork, volume move, volume restore, volume rm, volume verify, wait, watch, web disable,
    web enable, web link, web logout, web map, web oidc, web unmap, sync set
"""
_DASHBOARD_QUERY = "project=shop&service={}&revision={}&replicas=2&seconds=60"


def split_names(text):
    """Return the names in a table's row."""
    return {" ".join(name.split()) for name in text.split(",")}


def list_command_parsers():
    """Return the parser of each command, and of each of its actions."""
    parsers = {}
    for verb in VERBS:
        parser = build_verb_parser(verb)
        actions = {} if parser.actions is None else parser.actions.choices
        parsers |= {f"{verb} {name}": inner for name, inner in actions.items()} or {verb: parser}
    return parsers


def _list_own_fields(cluster):
    """Return what some RPCs need besides the name of a service."""
    return {
        "CheckDrain": {"nodes": "n1"},
        "ControlServices": {"action": ServiceAction.RESTART.value, "services": "worker"},
        "GetConfig": {"config": "page"},
        "GetMetrics": {"node": ""},
        "SetAlertTarget": {"url": f"http://{cluster.server}/{Planted.ALERT_URL}/new"},
        "SetSecret": {"key": "first", "content": Planted.SECRET.encode()},
        "SetSync": {"replace": True},
        "TestAlertTarget": {"name": "plain"},
    }


def _build_requests(cluster, method, task_id, *, asks):
    """Return an RPC's request for the failing service; for a list, also one without a filter."""
    flags = ("with_diagnosis", "with_ended", "with_history", "with_image_config", "is_quick")
    common = dict.fromkeys(flags, True) | {"dry_run": True, "with_values": asks}
    named = {"project": "shop", "service": "worker", "node": "n1", "task_id": task_id}
    named |= _list_own_fields(cluster).get(method, {})
    request = build_request(method, **common, **named, from_revision=2, to_revision=1)
    # These respond with the differences from what is deployed.
    if method in ("Deploy", "ApplyLargeProject", "ApplyProject"):
        spec = (request if method == "ApplyProject" else request.open).project
        spec.CopyFrom(to_proto(project_of(a_service("worker")), type(spec)))
    elif method == "ApplyCompose":
        services = {"worker": {"image": "web:1"}}
        request.files.add(path="compose.yaml", content=json.dumps({"services": services}).encode())
    elif method == "ScaleServices":
        request.scales.add(service="worker", replicas=2)
    elif method == "SetSync":
        request.spec.CopyFrom(to_proto(cluster.sync_spec, type(request.spec)))
        request.credentials.password = Planted.SYNC_LOGIN
    is_list = method.startswith(("List", "Watch")) and "shop" in str(request)
    return [request, build_request(method, **common)] if is_list else [request]


async def call_rpcs(cluster, user, task_id, empty_doors):
    """Yield each RPC's name, whether it has asked for values, and its result.

    Of the RPCs in `empty_doors`, only the request that asks is sent.
    """
    async with client_channel(cluster.address, cluster.tls[user]) as channel:
        for method, rpc in RPCS.items():
            for asks in (True,) if method in empty_doors else (True, False):
                for request in _build_requests(cluster, method, id_bytes(task_id), asks=asks):
                    yield method, asks, await send_request(channel, rpc, request)


async def run_commands(cluster, user, parsers, empty_doors):
    """Yield each reading command's name, whether it has asked for values, and its output.

    The commands in `empty_doors` run only once, with all flags.
    """
    for name, arguments in ARGUMENTS_BY_COMMAND.items():
        flags, door = parsers[name]._option_string_actions, f"dray {name}"
        forms = ["--format json", ""] if "--format" in flags else [""]
        askings = ["--show-values", ""] if "--show-values" in flags else [""]
        variants = list(itertools.product(forms, askings))
        for form, asking in variants[:1] if door in empty_doors else variants:
            _, output = await cluster.run_command(user, f"{name} {arguments} {form} {asking}")
            yield door, bool(asking), output


async def open_pages(cluster, user):
    """Yield the path and the text of each page, panel and preview of the dashboard."""
    server = Server(cluster, cluster.first)
    try:
        async with cluster.client(user) as client:
            token = await server.log_in(client)
        for method, path in list_requests(server):
            if not re.match("/api/(apply/|shell|logout)|/static/", path):
                query = _DASHBOARD_QUERY.format("worker", 1 if "/preview/" in path else 2)
                query += "&node=n1" * bool(re.search("node|drain|activate", path))
                yield path, (await server.request(method, f"{path}?{query}", token)).text
    finally:
        await server.gate.sessions.close()


async def read_docker_api(cluster, user, task_id):
    """Yield the path and the response of each read that the cluster answers, not the engine."""
    directory = cluster.directory / user
    names = {"nodes": "n1", "services": "shop_worker", "tasks": task_id, "secrets": "shop_first"}
    names |= {"networks": "shop_default", "configs": "none"}
    engine = EngineDouble(directory / "engine.sock")
    with await asyncio.to_thread(_listen, directory / "docker.sock") as listener:
        async with serving(listener, engine, settings=cluster.settings[user]) as socket_path:
            for method, path, _ in routes._ROUTES:
                if method == "GET":
                    query = "since=1&until=1" if path == "/events" else "stdout=1&stderr=1"
                    url = path.format(names.get(path.split("/")[1]))
                    connection = await asyncio.open_unix_connection(socket_path)
                    yield path, await _get(*connection, f"/v1.47{url}?{query}")


def _listen(path):
    return socket.create_server(str(path), family=socket.AF_UNIX)


async def read_metrics(cluster):
    """Return what Prometheus gets from the scheduler."""
    address = cluster.metrics_address
    return await _get(*await asyncio.open_connection(address.host, address.port), "/metrics")


async def _get(reader, writer, url):
    writer.write(f"GET {url} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    try:
        return (await reader.read()).decode(errors="replace")
    finally:
        writer.close()
