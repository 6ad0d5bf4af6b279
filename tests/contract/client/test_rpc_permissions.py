"""Every RPC of the users' API, for every kind of caller, before and after its revocation.

The table is written out, and not derived from the scheduler's own. The RPCs between daemons are in
`tests/integration/node/test_access_table.py`, and streams that are open in `test_revocation.py`.
"""

from __future__ import annotations

from functools import partial

import grpc
import pytest

from dray.access.authority import create_csr, generate_private_key
from dray.access.identity import IdentityKind
from dray.access.token import Token
from dray.model import Availability
from dray.names import id_bytes
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import takeover_key
from dray.scheduler.store.interface import Put
from dray.tls import client_channel
from dray.views import Role, Takeover, TakeoverPhase, TokenKind, User
from tests.contract.client.deploy_keys import CA, NOW_S, add_key, log_in, reload_trust
from tests.contract.client.in_process_dashboard import create_link, enable_web, read_server_tls
from tests.contract.client.raw_calls import RPCS, build_request, send_request
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.contract.client.task_callers import MOUNTS, TASKS, service, shown_by
from tests.support.builders import a_slot, a_task, node_id

# Requests name the project shop and the node n1. "other-" callers have bank, or are n2. Tasks,
# deploy keys and dashboard sessions have the role of the user behind them.
TASKS_OF_USERS = "admin-task deployer-task read-only-task"
SESSIONS = "admin-session deployer-session"
KEYS = f"admin-key deployer-key {SESSIONS}"
READERS = f"admin operator deployer other-deployer viewer {KEYS} {TASKS_OF_USERS}"
USERS = "admin operator deployer other-deployer tenant other-tenant viewer"
WRITERS = f"admin deployer tenant {KEYS}"
OPERATORS = "admin operator admin-key admin-session"
TABLE = {
    "GetClusterInfo": f"{READERS} tenant other-tenant node other-node",
    "ListUsers": f"{USERS} {KEYS} node other-node",
    "IssueNodeLogin": "node other-node",
    "RenewCertificate": f"{USERS} node other-node",
    "GetStatus ListProjects GetTask ListNodes ListStorage GetIngress ListBackupTargets GetWeb": (
        f"{READERS} tenant other-tenant"
    ),
    "CheckPermissions": f"{READERS} tenant other-tenant",
    "GetNode": f"{READERS} tenant other-tenant node",
    "ListTasks": f"{READERS} tenant node",
    "GetProject GetLargeProject GetService ListServices ListRevisions DiffRevisions ListJobs "
    "ListProtectedVolumes ListReplicatedVolumes ListProblems ListRisks ListReleases Wait "
    "GetBuildLog "
    "ListSyncs ExplainService ExplainDns ListEvents Watch StreamLogs GetMetrics": (
        f"{READERS} tenant"
    ),
    "ListMembers PlanRebalance GetRebalancing ListAlertTargets GetUpgrade CheckDrain "
    "GetReboot": READERS,
    "ListTagPins ListRegistryLogins ListSecrets": f"{READERS} tenant",
    "SetTagPins PullImages": WRITERS,
    "RemoveKeptSecret": f"{WRITERS} admin-task deployer-task",
    "GetProtection": READERS,
    "ListDnsNames": READERS,
    "AddDnsNames RemoveDnsNames": "admin",
    "UpdateProtection CopyMetrics": "admin",
    "ApplyProject ApplyLargeProject RemoveProject GetConfig ScaleServices RevertService": (
        f"{WRITERS} admin-task deployer-task"
    ),
    "ApplyCompose RestartServices RevertProject PromoteService RunService StopRun PauseSync "
    "TearDownProject SetSecret ControlServices Deploy "
    "RunSync RemoveSync Exec ForwardPort CopyToTask CopyFromTask LoadImage FetchImage "
    "InspectImages MoveVolume RecoverVolume CopyVolume ListBackups BackUpVolume RestoreVolume "
    "VerifyBackup": WRITERS,
    "LocateDirectories SendDirectory UpdateDirectory PreviewVolumeFiles": WRITERS,
    "PreviewDrainFiles": OPERATORS,
    "TransferVolume CancelVolumeOperation DismissLostWrites "
    "PromoteReplica ForkVolume SnapshotProject RevertProjectData": WRITERS,
    "UpdateIngress": "admin admin-key admin-session",  # the others have only the project shop
    "SetSync UpdateSync": "admin deployer tenant",
    "UpdateNode RemoveNode": f"{OPERATORS} admin-task node",
    "StartReboot UpdateReboot "
    "UpdateCluster RemoveOrphans UpdateRebalancing RotateGossipKey RenewIngressCertificates "
    "SetNetworkEncryption SetSilence RemoveStorage InspectData ListTokens RemoveToken": OPERATORS,
    "CreateToken": "admin operator",
    "SetUser RemoveUser CreateDeployKey ListDeployKeys RemoveDeployKey GetAuthority "
    "ReplaceAuthority RetireAuthorities GetSecretsKeys RotateSecretsKey RetireSecretsKeys": "admin",
    "GetSupportReport GetDaemonLogs": "admin",
    "ListComposeProjects GetTakeover": OPERATORS,
    "ReadComposeFile StartTakeover EndTakeover SetNodeLogin": "admin",
    "SetBackupTarget RemoveBackupTarget RemoveBackups BackUpCluster": "admin",
    "SetAlertTarget RemoveAlertTarget TestAlertTarget": "admin",
    "UploadBundle StartUpgrade UpdateWeb UpdateEntry": "admin",
    "CreateWebLink": USERS,
    "RemoveWebSessions": f"{USERS} {KEYS}",
    "GetWebSession": SESSIONS,
    "StartWebLogin CreateWebSession": "dashboard",
    "DownloadBundle": f"{OPERATORS} node other-node",
    "Join": "join-token",
    "ExchangeDeployKey": "key-before-login",
}
ALLOWED = {rpc: callers.split() for rpcs, callers in TABLE.items() for rpc in rpcs.split()}
for _rpc, _callers in ALLOWED.items():  # a tenant's calls, but none that would outlive the login
    _outlives = _rpc in (
        "RenewCertificate",
        "SetSync",
        "UpdateSync",
        "CreateWebLink",
        "RemoveWebSessions",
    )
    _callers += ["node-login"] * (
        ("tenant" in _callers and not _outlives) or _rpc == "RemoveStorage"
    )
CSR = create_csr(generate_private_key())


async def add_user(made, root, role, project="shop"):
    """Add the user eve; return her credentials, her request fields and what revokes her."""
    await root.set_user(User("eve", role, (project,) if role.is_project_scoped else ()))
    return shown_by(CA, IdentityKind.USER, "eve"), {}, {"user": partial(root.remove_user, "eve")}


async def add_node(made, root, number=1):
    """Return the same for a node."""
    remove = partial(root.remove_node, f"n{number}", force=True)
    return shown_by(CA, IdentityKind.NODE, node_id(number)), {}, {"node": remove}


async def add_node_login(made, root):
    """Return the same for a script on n1, where shop was imported."""
    await made.write(
        Put(takeover_key("shop"), encode(Takeover("shop", node_id(1), "n1", TakeoverPhase.CLOSED)))
    )
    await root.set_node_login("shop", is_granted=True)
    _, _, by_node = await add_node(made, root)
    by_user = {"user": partial(root.remove_user, "node:n1")}
    return shown_by(CA, IdentityKind.USER, "node:n1"), {}, by_user | by_node


async def add_task(made, root, role, name="all"):
    """Return the same for a task on n1 that has Docker's socket."""
    user_tls, _, by_user = await add_user(made, root, role)
    async with made.client(tls=user_tls) as client:
        await client.apply_project(project_of(*map(service, MOUNTS)))
    await made.assign({1: [a_task(index, a_slot(1, key)) for index, key in enumerate(MOUNTS, 1)]})
    tls, _, by_node = await add_node(made, root)
    return tls, {"for_task": id_bytes(TASKS[name])}, by_user | by_node


async def add_deploy_key(made, root, role, *, is_logged_in=True):
    """Return the same for a CI job."""
    _, _, by_user = await add_user(made, root, role)
    key = await add_key(made, root, "eve")
    tls = await log_in(key) if is_logged_in else key.token.create_tls_credentials(NOW_S)
    [stored] = (await root.list_deploy_keys()).keys
    return tls, {}, by_user | {"key": partial(root.remove_deploy_key, stored.key_id)}


async def add_join_token(made, root):
    """Return the same for a host that has a join token."""
    token = Token.new(CA.key.public_key())
    stored = (await root.create_token(token.derive_ca(NOW_S).pem, TokenKind.WORKER)).token
    reload_trust(made)
    remove = partial(root.remove_token, stored.token_id)
    return token.create_tls_credentials(NOW_S), {}, {"token": remove}


async def add_dashboard(made, root, role=None):
    """Return the same for the dashboard's server; with a role, for a session of such a user."""
    await enable_web(made, root)
    tls, by_host = read_server_tls(made), {"dashboard": partial(root.update_web, host="")}
    if role is None:
        return tls, {}, by_host
    _, _, by_user = await add_user(made, root, role)
    async with made.client(tls=tls) as server:
        await server.create_web_session("token", link_code=await create_link(made, root, "eve"))
    by_logout = {"session": partial(root.remove_web_sessions, "eve")}
    return tls, {"web_session": "token"}, by_host | by_user | by_logout


# How each caller is set up, and the things whose removal revokes it.
CALLERS = {
    **{role.name.lower(): (partial(add_user, role=role), "user") for role in Role},
    "other-deployer": (partial(add_user, role=Role.DEPLOYER, project="bank"), "user"),
    "other-tenant": (partial(add_user, role=Role.TENANT, project="bank"), "user"),
    "node": (add_node, "node"),
    "other-node": (partial(add_node, number=2), "node"),
    "node-login": (add_node_login, "user node"),
    "admin-task": (partial(add_task, role=Role.ADMIN), "user node"),
    "deployer-task": (partial(add_task, role=Role.DEPLOYER), "user node"),
    "read-only-task": (partial(add_task, role=Role.ADMIN, name="ask"), "user node"),
    "admin-key": (partial(add_deploy_key, role=Role.ADMIN), "user key"),
    "deployer-key": (partial(add_deploy_key, role=Role.DEPLOYER), "user key"),
    "key-before-login": (partial(add_deploy_key, role=Role.ADMIN, is_logged_in=False), "user key"),
    "dashboard": (add_dashboard, "dashboard"),
    "admin-session": (partial(add_dashboard, role=Role.ADMIN), "user dashboard"),
    "deployer-session": (partial(add_dashboard, role=Role.DEPLOYER), "session"),
    "join-token": (add_join_token, "token"),
}


def test_the_access_table_covers_every_rpc_and_caller():
    """A new RPC, role or kind of certificate fails here until it has its place."""
    assert sorted(rpc for rpcs in TABLE for rpc in rpcs.split()) == sorted(RPCS)
    assert {caller for callers in ALLOWED.values() for caller in callers} == set(CALLERS)
    # Schedulers forward calls that they have authorized, and hold the CA's key themselves.
    kinds = {"user", "node", "token", "deploy-key", "scheduler"}
    assert {kind.value for kind in IdentityKind} == kinds


async def find_allowed_rpcs(channel, values):
    """Return the RPCs that get past authorization."""
    allowed = set()
    for method, rpc in RPCS.items():
        request = build_request(
            method,
            dry_run=method != "Join",
            project="shop",
            service="none",
            node=node_id(1),
            certificate_request=CSR,
            availability=Availability.DRAIN.value,  # all that a node may change of itself
            **values,
        )
        result = await send_request(channel, rpc, request)
        assert result.code not in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL), method
        if not result.is_refused:
            allowed.add(method)
    return allowed


@pytest.mark.parametrize(
    ("caller", "removed"),
    [(caller, removed) for caller, (_, things) in CALLERS.items() for removed in things.split()],
)
async def test_each_caller_may_call_exactly_its_listed_rpcs_and_none_after_revocation(
    caller, removed
):
    """The connection stays open, so that TLS does not do the refusing."""
    root_tls = shown_by(CA, IdentityKind.USER, "root")
    async with cluster(authority=CA) as made, made.client(tls=root_tls) as root:
        await with_nodes(made, 2)
        tls, values, revocations = await CALLERS[caller][0](made, root)
        async with client_channel(made.first.address, tls, has_own_connection=True) as channel:
            expected = {rpc for rpc, callers in ALLOWED.items() if caller in callers}
            assert await find_allowed_rpcs(channel, values) == expected
            await revocations[removed]()
            assert await find_allowed_rpcs(channel, values) == set()
