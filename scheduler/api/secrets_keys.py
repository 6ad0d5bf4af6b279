"""Answers the calls about the key that secrets are sealed with in the store."""

from __future__ import annotations

from dray.addresses import parse_host_port
from dray.api.v1 import cluster_pb2
from dray.errors import FailedPrecondition
from dray.scheduler.access.core.secrets_keys import (
    first_record,
    lacking,
    left,
    shown,
)
from dray.scheduler.api.context import Answer, Environment, States
from dray.scheduler.api.core.sealing import KEY_BYTES
from dray.scheduler.api.writes.core.cluster import secrets_keys
from dray.scheduler.api.writes.core.draft import Call, Draft
from dray.scheduler.api.writes.handlers import Writes
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import GetSecretsKeysResponse

__all__ = ["SecretsKeyCalls"]


class SecretsKeyCalls:
    """The calls of one scheduler about the keys of the secrets."""

    def __init__(self, environment: Environment, states: States, writes: Writes) -> None:
        """Write by `writes`."""
        self._environment = environment
        self._states = states
        self._writes = writes

    async def get(self, _: cluster_pb2.GetSecretsKeysRequest) -> Answer:
        """Return the keys, and how far their replacement is."""
        state = self._states.current()
        snapshot, sealer = state.snapshot, self._environment.sealer
        record = snapshot.sealing or first_record(sealer)
        reply = GetSecretsKeysResponse(
            keys=shown(record),
            left=len(left(snapshot, record)),
            schedulers=lacking(snapshot),
        )
        return Answer(reply, state)

    async def rotate(self, request: cluster_pb2.RotateSecretsKeyRequest) -> Answer:
        """Make a new key, which all schedulers learn before it seals."""
        if not self._environment.writes_keys:
            raise FailedPrecondition(
                "this scheduler may not write its file with the secrets key",
                hint="docs/guides/external-etcd.md says how to replace it by hand",
            )
        key = self._environment.random_bytes(KEY_BYTES)

        def draft(snapshot: Snapshot, call: Call) -> Draft:
            return secrets_keys.rotate(snapshot, self._environment.sealer, key, call)

        return await self._writes.carry_out(request, draft)

    async def retire(self, request: cluster_pb2.RetireSecretsKeysRequest) -> Answer:
        """Forget all keys but the one that seals, once no manager needs another one."""
        managers: tuple[str, ...] = ()
        if self._environment.runs_store:
            servers = (await self._environment.store_status()).members
            managers = tuple(parse_host_port(each.address).host for each in servers)

        def draft(snapshot: Snapshot, _: Call) -> Draft:
            return secrets_keys.retire(snapshot, self._environment.sealer, managers)

        return await self._writes.carry_out(request, draft)
