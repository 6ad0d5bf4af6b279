"""Logs in with a deploy key. The certificate and its private key stay in this process's memory."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlencode

from dray.access.authority import create_csr, generate_private_key, private_key_to_pem
from dray.access.certificate_info import valid_until_unix_s
from dray.access.deploy_key import DeployCredential
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME
from dray.access.tls_probe import ProbeResult, probe_scheduler
from dray.addresses import HostPort
from dray.client import Client
from dray.clock import Clock, SystemClock
from dray.errors import DrayError, FailedPrecondition, PermissionDenied, Unavailable
from dray.retry import retry
from dray.tls import Tls
from dray.utils.backoff import Backoff
from dray.utils.json_download import download_json

_REUSE_S: Final = 60.0  # later connections log in again, and so follow a CA rotation

_REQUEST_TIMEOUT_S: Final = 10.0
_RETRY_DURATION_S: Final = 20.0
_RETRY_BACKOFF: Final = Backoff(first_s=0.2, max_s=5.0)


@dataclass(frozen=True, slots=True)
class KeySession:
    """The result of a login.

    Attributes:
        user: The user that it acts as.
        tls: The credentials for further calls.
        host: The scheduler that responded.
        started_unix_s: When the login happened.
    """

    user: str
    tls: Tls
    host: HostPort
    started_unix_s: float


class KeyLogin:
    """A deploy key, and the session that the connections of one command share."""

    def __init__(
        self,
        credential: DeployCredential,
        environment: Mapping[str, str],
        clock: Clock | None = None,
    ) -> None:
        """Do not connect yet. `environment` provides the job's OIDC token."""
        self.credential = credential
        self.session: KeySession | None = None
        self._environment = environment
        self._clock = clock or SystemClock()

    async def log_in(self, hosts: Sequence[HostPort]) -> tuple[tuple[HostPort, ...], Tls]:
        """Return the schedulers in the order to try them, and the credentials for them.

        Raises:
            DrayError: The login was refused, or no scheduler responded.
        """
        session, now_unix_s = self.session, self._clock.unix_s()
        if session is not None and 0 <= now_unix_s - session.started_unix_s < _REUSE_S:
            return tuple(dict.fromkeys((session.host, *hosts))), session.tls
        try:
            session = self.session = await self._exchange_key(hosts)
        except DrayError:
            # A command can outlive its OIDC token. The cluster still checks the key on each call.
            if session is None or valid_until_unix_s(session.tls.cert) <= now_unix_s:
                raise
            return tuple(hosts), session.tls
        return tuple(dict.fromkeys((session.host, *hosts))), session.tls

    async def _exchange_key(self, hosts: Sequence[HostPort]) -> KeySession:
        credential, private_key, job_token = self.credential, generate_private_key(), ""
        if credential.needs_oidc:
            job_token = await obtain_job_token(self._environment, credential.audience)
        key_tls = credential.token.create_tls_credentials(self._clock.unix_s())
        async with Client(hosts, tls=key_tls) as client:
            try:
                reply = await client.exchange_deploy_key(create_csr(private_key), job_token)
            except Unavailable as error:
                if not error.retryable:  # no scheduler has responded
                    await self._diagnose_connection(hosts, key_tls)
                    error.hint = "check the firewall; if the managers have moved, set DRAY_HOST"
                raise
        private_pem = private_key_to_pem(private_key)
        tls = Tls(reply.certificate, private_pem, reply.authorities, SCHEDULER_TLS_SERVER_NAME)
        return KeySession(reply.user, tls, client.channels.host, self._clock.unix_s())

    async def _diagnose_connection(self, hosts: Sequence[HostPort], tls: Tls) -> None:
        """Raise a specific error if a handshake fails; gRPC reports only "no connection"."""
        results = await asyncio.gather(
            *(asyncio.to_thread(probe_scheduler, host, tls) for host in hosts),
            return_exceptions=True,
        )
        if ProbeResult.CERTIFICATE_REJECTED in results:
            raise PermissionDenied(
                f"the cluster does not accept the deploy key {self.credential.token.token_id}: "
                "it was revoked, or its user was removed",
                hint="an admin creates a new one: `dray deploy-key add USER`",
            )
        for host, result in zip(hosts, results, strict=True):
            if result is ProbeResult.OTHER_CLUSTER:
                raise FailedPrecondition(
                    f"{host} belongs to another cluster than the deploy key, or the key was "
                    "revoked and its CA retired",
                    hint="check DRAY_HOST and `dray deploy-key ls`",
                )
            if isinstance(result, BaseException) and not isinstance(result, Unavailable):
                raise result


async def obtain_job_token(environment: Mapping[str, str], audience: str) -> str:
    """Return `DRAY_OIDC_TOKEN`, or else request a new token from the GitHub Actions runner.

    Raises:
        FailedPrecondition: The job has no token.
        Unavailable: GitHub does not respond with one.
    """
    if given := environment.get("DRAY_OIDC_TOKEN", "").strip():
        return given
    url = environment.get("ACTIONS_ID_TOKEN_REQUEST_URL", "")
    bearer = environment.get("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "").strip()
    if not url or not bearer:
        raise FailedPrecondition(
            "this deploy key needs the OIDC token of a CI job, and there is none",
            hint="on GitHub, give the job `permissions: {id-token: write}`; on GitLab, "
            f"`id_tokens: {{DRAY_OIDC_TOKEN: {{aud: '{audience}'}}}}`",
        )
    url += ("&" if "?" in url else "?") + urlencode({"audience": audience})
    headers = {"Authorization": f"Bearer {bearer}"}

    async def request(_left_s: float) -> str:
        response = await asyncio.to_thread(
            download_json, url, timeout_s=_REQUEST_TIMEOUT_S, headers=headers
        )
        if not isinstance(token := response.get("value"), str):
            raise FailedPrecondition("GitHub's response contains no OIDC token")
        return token

    return await retry(
        request,
        clock=SystemClock(),
        rng=random.SystemRandom(),
        duration_s=_RETRY_DURATION_S,
        backoff=_RETRY_BACKOFF,
    )
