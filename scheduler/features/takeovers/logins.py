"""Gives the node of an imported project a login for it, and takes that back."""

from __future__ import annotations

from dray.api.v1 import cluster_pb2
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.model import NodeRecord
from dray.scheduler.access.core import node_logins
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.state.environment import HandlerResult, SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, Txn
from dray.views import LoginPlan, SetNodeLoginResponse, Takeover, User


class NodeLoginHandlers(Handlers):
    """The RPC that changes the login after an import."""

    @Rpc("SetNodeLogin", Right.ADMINISTER)
    async def set_node_login(self, request: cluster_pb2.SetNodeLoginRequest) -> HandlerResult:
        """Add an imported project to its node's login, or remove it."""
        self._environment.require_issuer()

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            takeover = snapshot.takeovers.get(request.project)
            if takeover is None or takeover.is_given_back:
                raise NotFound(f"project {request.project} was not imported from `docker compose`")
            if (node := snapshot.nodes.get(takeover.node_id)) is None:
                raise NotFound(f"node {takeover.node} has been removed")
            if takeover.is_running:
                raise FailedPrecondition(f"the import of {takeover.project} has not ended")
            txn = (
                node_logins.grant_project(snapshot, node, takeover.project, call.now_unix_s)
                if request.is_granted
                else node_logins.withdraw_project(snapshot, node.node_id, takeover.project)
            )
            return Draft(txn.compares, txn.operations, snapshot, SetNodeLoginResponse())

        return await self._writer.commit_or_dry_run(request, draft)


def plan_login(
    snapshot: Snapshot, request: cluster_pb2.StartTakeoverRequest, node: NodeRecord, holders: str
) -> LoginPlan | None:
    """Return the login that an import leaves; None: it leaves none.

    Args:
        holders: Who may use the node's Docker socket; empty: its dray cannot keep a login.

    Raises:
        FailedPrecondition: The node is a worker, and the user has not decided.
    """
    if request.omits_login or not holders or snapshot.authority is None:
        return None
    # Root on a manager has the CA's key. On a worker, the socket gives only that host.
    needs_consent = not node.is_manager and not request.accepts_login
    if needs_consent and not request.write.dry_run:
        raise FailedPrecondition(
            f"{node.name} is a worker, where a login is more than Docker's socket gives",
            hint="nothing was stopped. Add --login for the scripts there, or --no-login",
        )
    return LoginPlan(node_logins.choose_login_name(snapshot, node), holders, needs_consent)


def find_project_login(snapshot: Snapshot, takeover: Takeover | None) -> User | None:
    """Return the login of an import's node, if it has that project."""
    login = takeover and node_logins.find_node_login(snapshot, takeover.node_id)
    return login if takeover and login and takeover.project in login.projects else None


async def update_login(
    environment: SchedulerEnvironment, fence: Compare, takeover: Takeover
) -> None:
    """Grant the login of an import that begins, or withdraw that of one that is given back.

    The node of an earlier import with that name loses the project.

    Raises:
        Unavailable: The write has conflicted, so the step must be repeated.
    """
    snapshot, project = environment.mirror.snapshot, takeover.project
    node = snapshot.nodes.get(takeover.node_id)
    if takeover.has_login and node is not None and not takeover.is_given_back:
        txn = node_logins.grant_project(snapshot, node, project, environment.clock.unix_s())
    else:
        txn = node_logins.withdraw_project(snapshot, takeover.node_id, project)
    for user in snapshot.users.values():
        if user.node_id and user.node_id != takeover.node_id:
            other = node_logins.withdraw_project(snapshot, user.node_id, project)
            txn = Txn((*txn.compares, *other.compares), (*txn.operations, *other.operations))
    if txn.operations:
        outcome = await environment.store.commit(Txn((fence, *txn.compares), txn.operations))
        if not isinstance(outcome, Committed):
            raise Unavailable("its login was changed at the same time")
        await environment.mirror.wait_revision(outcome.revision)
