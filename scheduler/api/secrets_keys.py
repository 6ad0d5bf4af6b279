"""Handles the RPCs that show and rotate the key that encrypts secrets in etcd."""

from __future__ import annotations

from dray.addresses import parse_host_port
from dray.api.v1 import cluster_pb2
from dray.errors import FailedPrecondition
from dray.scheduler.access.core.secrets_keys import (
    describe_secrets_keys,
    initial_sealing_record,
    schedulers_missing_key,
    values_with_old_key,
)
from dray.scheduler.api.context import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.api.core.sealing import KEY_BYTES
from dray.scheduler.api.writes.core.cluster import secrets_keys
from dray.scheduler.api.writes.core.draft import Draft, WriteContext
from dray.scheduler.api.writes.handlers import WriteHandlers
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import GetSecretsKeysResponse

__all__ = ["SecretsKeyHandlers"]


class SecretsKeyHandlers:
    """One scheduler's handlers of the secrets key RPCs."""

    def __init__(
        self, environment: ApiEnvironment, states: StateProvider, writes: WriteHandlers
    ) -> None:
        """Store the dependencies; all changes go through `writes`."""
        self._environment = environment
        self._states = states
        self._writes = writes

    async def get_secrets_keys(self, _: cluster_pb2.GetSecretsKeysRequest) -> HandlerResult:
        """Return the keys, and the progress of their rotation."""
        state = self._states.current()
        snapshot, sealer = state.snapshot, self._environment.sealer
        record = snapshot.sealing or initial_sealing_record(sealer)
        reply = GetSecretsKeysResponse(
            keys=describe_secrets_keys(record),
            left=len(values_with_old_key(snapshot, record)),
            schedulers=schedulers_missing_key(snapshot),
        )
        return HandlerResult(reply, state)

    async def rotate_secrets_key(
        self, request: cluster_pb2.RotateSecretsKeyRequest
    ) -> HandlerResult:
        """Create a new key, which becomes active once all schedulers have it."""
        if not self._environment.can_write_key_file:
            raise FailedPrecondition(
                "this scheduler may not write its file with the secrets key",
                hint="docs/guides/external-etcd.md says how to replace it by hand",
            )
        key = self._environment.random_bytes(KEY_BYTES)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return secrets_keys.rotate_key(snapshot, self._environment.sealer, key, call)

        return await self._writes.commit_or_dry_run(request, draft)

    async def retire_secrets_keys(
        self, request: cluster_pb2.RetireSecretsKeysRequest
    ) -> HandlerResult:
        """Remove all keys except the active one, once no manager needs another."""
        managers: tuple[str, ...] = ()
        if self._environment.has_managed_etcd:
            servers = (await self._environment.store_status()).members
            managers = tuple(parse_host_port(server.address).host for server in servers)

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return secrets_keys.retire_old_keys(snapshot, self._environment.sealer, managers)

        return await self._writes.commit_or_dry_run(request, draft)
