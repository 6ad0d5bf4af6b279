"""Declares the RPCs and loops of users, tokens and keys."""

from __future__ import annotations

from functools import partial
from typing import Final

from dray.scheduler.application.feature import Feature, LeadingDaemon, Loops
from dray.scheduler.features.credentials.deploy_keys import DeployKeyHandlers
from dray.scheduler.features.credentials.membership import MembershipHandlers
from dray.scheduler.features.credentials.permissions import PermissionHandlers
from dray.scheduler.features.credentials.rotation import (
    CaHandlers,
    SecretsKeyHandlers,
    reencrypt_secrets,
)


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    return {"resealing": partial(reencrypt_secrets, daemon.app.environment, daemon.term.fence)}


CREDENTIALS: Final = Feature(
    handlers=(
        MembershipHandlers,
        PermissionHandlers,
        DeployKeyHandlers,
        CaHandlers,
        SecretsKeyHandlers,
    ),
    leader_loops=_list_leader_loops,
)
