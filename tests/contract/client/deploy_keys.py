"""Serves a cluster with a CA, and logs in to it with deploy keys."""

from __future__ import annotations

import contextlib

from dray.access.authority import CertificateAuthority
from dray.access.deploy_key import DeployCredential
from dray.access.token import Token
from dray.cli.workflows.access.tokens import pin_ca
from dray.clock import SystemClock
from dray.contexts.key_login import KeyLogin
from dray.views import Role, User
from tests.contract.client.certificate_issuing import user
from tests.contract.client.rig import cluster

NOW_S = SystemClock().unix_s()
CA = CertificateAuthority.new(NOW_S)
CI = User("ci", Role.DEPLOYER, ("shop",))


@contextlib.asynccontextmanager
async def serve_cluster(schedulers=1):
    """Yield a cluster with the user `ci`, and an admin's client."""
    async with cluster(schedulers, authority=CA) as made, made.client(tls=user(CA, "root")) as root:
        await root.set_user(CI)
        yield made, root


def reload_trust(made):
    """Make the schedulers' TLS follow the store now, rather than at their next poll."""
    snapshot = made.first.mirror.snapshot
    for scheduler in made.schedulers:
        scheduler.certificates.apply_changes(
            snapshot.authority, snapshot.tokens, snapshot.deploy_keys.values()
        )


async def add_key(made, root, name="ci", oidc=None):
    """Create a deploy key."""
    token = Token.new(CA.key.public_key())
    reply = await root.create_deploy_key(token.derive_ca(NOW_S).pem, name, oidc=oidc)
    reload_trust(made)
    hosts = tuple(scheduler.address for scheduler in made.schedulers)
    return DeployCredential(pin_ca(token, reply.authority), hosts, oidc is not None)


async def log_in(key, job_token=""):
    """Return the credentials of a new process that has the key."""
    return (await KeyLogin(key, {"DRAY_OIDC_TOKEN": job_token}).log_in(key.hosts))[1]
