"""Issues and renews the certificates of users and nodes through the API."""

from __future__ import annotations

import asyncio

from dray.access.authority import create_csr, generate_private_key, private_key_to_pem
from dray.access.certificate_info import read_ca_ids
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.access.token import Token
from dray.clock import SystemClock
from dray.scheduler.access.core.ca_rotation import CA_ACTIVATION_DELAY_S
from dray.tls import Tls
from tests.contract.client.rig import DEADLINE_S

NOW_S = SystemClock().unix_s()


def shown_by(authority, identity):
    """Return what somebody shows who has a certificate of the cluster."""
    key = generate_private_key()
    certificate = authority.issue_certificate(key.public_key(), identity, SystemClock().unix_s())
    return Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME)


def user(authority, name):
    """Return what a user shows."""
    return shown_by(authority, Identity(IdentityKind.USER, name))


async def token_for(client, authority, kind, **options):
    """Make a token and return it."""
    token = Token.new(authority.key.public_key())
    reply = await client.create_token(token.derive_ca(NOW_S).pem, kind, **options)
    assert reply.authority == authority.pem
    assert reply.token.created_by == "root"
    return token


async def joined(made, token, **node):
    """Join with a token, as soon as the scheduler knows it; return the reply and the new files."""
    key = generate_private_key()
    async with made.client(tls=token.create_tls_credentials(NOW_S)) as client:
        reply = await client.join(create_csr(key), **node)
    return reply, Tls(
        reply.certificate, private_key_to_pem(key), reply.authorities, SCHEDULER_TLS_SERVER_NAME
    )


async def signing(made):
    """Set the clock forward until the new authority signs; return its id."""
    made.clock.ahead_s += CA_ACTIVATION_DELAY_S + 1
    wanted = read_ca_ids(made.first.mirror.snapshot.authority.cluster[0].certificate)[0]
    async with asyncio.timeout(DEADLINE_S):
        for each in made.schedulers:
            while read_ca_ids(each.certificates.trust_bundle)[0] != wanted:
                await asyncio.sleep(0.01)
    return wanted


async def trusted_alone(made):
    """Wait until no scheduler accepts an older authority."""
    async with asyncio.timeout(DEADLINE_S):
        for each in made.schedulers:
            while len(read_ca_ids(each.certificates.trust_bundle)) > 1:
                await asyncio.sleep(0.01)


async def renewed(client):
    """Return what somebody shows after a renewal."""
    key = generate_private_key()
    reply = await client.renew_certificate(create_csr(key))
    return Tls(
        reply.certificate, private_key_to_pem(key), reply.authorities, SCHEDULER_TLS_SERVER_NAME
    )
