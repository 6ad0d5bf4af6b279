"""Rotates the cluster's CAs and the key of its secrets: the RPCs, and the re-encryption."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Final

from dray.access.authority import CertificateAuthority
from dray.access.identity import Identity
from dray.addresses import parse_host_port
from dray.api.v1 import cluster_pb2
from dray.clock import sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.names import NodeId
from dray.scheduler.access.certificates import cross_sign_cas, encrypt_ca, reencrypt_cas
from dray.scheduler.access.core.ca_rotation import describe_cas, find_old_ca_dependents
from dray.scheduler.access.core.etcd_ca_rotation import managers_on_old_ca
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.secrets_keys import (
    activate_newest_key,
    describe_secrets_keys,
    initial_sealing_record,
    schedulers_missing_key,
    values_with_old_key,
)
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.credentials.core import rotation
from dray.scheduler.features.credentials.deploy_keys import warn_of_retired_pins
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.state.environment import HandlerResult, SchedulerEnvironment
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CA_KEY, SEALING_KEYS_KEY, parse_key
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Put, Store, Txn
from dray.views import GetAuthorityResponse, GetSecretsKeysResponse

_POLL_INTERVAL_S: Final = 1.0
_BATCH_SIZE: Final = 50  # values of up to 500 kB


class CaHandlers(Handlers):
    """One scheduler's handlers of the CA RPCs."""

    @Rpc("GetAuthority", Right.ADMINISTER, Routing.LEADER)
    async def get_authority(self, _: cluster_pb2.GetAuthorityRequest) -> HandlerResult:
        """Return the trusted CAs, and the nodes, users and tokens that depend on an old one."""
        self._environment.require_issuer()
        state = self._states.current()
        record = state.snapshot.authority
        assert record is not None, "certificates without a CA"
        dependents = find_old_ca_dependents(
            state.snapshot, self._node_observations(), state.now_unix_s
        )
        reply = GetAuthorityResponse(
            authorities=describe_cas(record, state.now_unix_s),
            nodes=dependents.nodes,
            users=dependents.users,
            tokens=dependents.tokens,
            managers=managers_on_old_ca(state.snapshot),
        )
        return HandlerResult(reply, state)

    @Rpc("ReplaceAuthority", Right.ADMINISTER)
    async def replace_authority(
        self, request: cluster_pb2.ReplaceAuthorityRequest
    ) -> HandlerResult:
        """Start a rotation: create a new cluster CA and a new etcd CA."""
        self._environment.require_issuer()
        now_unix_s = self._environment.clock.unix_s()
        cluster_ca, etcd_ca = (
            encrypt_ca(CertificateAuthority.new(now_unix_s), self._environment.sealer, now_unix_s)
            for _ in range(2)
        )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return rotation.add_signing_ca(snapshot, cluster_ca, etcd_ca, call)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RetireAuthorities", Right.ADMINISTER, Routing.LEADER)
    async def retire_authorities(
        self, request: cluster_pb2.RetireAuthoritiesRequest
    ) -> HandlerResult:
        """Stop trusting all CAs except the signing one."""
        self._environment.require_issuer()
        observed = self._node_observations()
        caller = Identity.parse(request.header.caller)
        name = caller.name if caller else ""
        members = (await self._environment.store_status()).members
        unhealthy = tuple(member.address for member in members if not member.healthy)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            assert snapshot.authority is not None, "certificates without a CA"
            chain = cross_sign_cas(snapshot.authority, self._environment.sealer, call.now_unix_s)
            return rotation.retire_old_cas(
                snapshot,
                observed,
                call,
                caller=name,
                away=unhealthy,
                cross_signatures=chain,
                force=request.force,
            )

        result = await self._writer.commit_or_dry_run(request, draft)
        warnings = (*result.warnings, *warn_of_retired_pins(result.state.snapshot))
        return dataclasses.replace(result, warnings=warnings)

    def _node_observations(self) -> Mapping[NodeId, NodeObservation]:
        """Return the leader's view of nodes; these RPCs are always served by the leader."""
        memory = self._states.current().leader_state
        return memory.observed.nodes if memory else {}


class SecretsKeyHandlers(Handlers):
    """One scheduler's handlers of the secrets key RPCs."""

    @Rpc("GetSecretsKeys", Right.ADMINISTER)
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

    @Rpc("RotateSecretsKey", Right.ADMINISTER)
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
            return rotation.rotate_key(snapshot, self._environment.sealer, key, call)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RetireSecretsKeys", Right.ADMINISTER)
    async def retire_secrets_keys(
        self, request: cluster_pb2.RetireSecretsKeysRequest
    ) -> HandlerResult:
        """Remove all keys except the active one, once no manager needs another."""
        managers: tuple[str, ...] = ()
        if self._environment.has_managed_etcd:
            servers = (await self._environment.store_status()).members
            managers = tuple(parse_host_port(server.address).host for server in servers)

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return rotation.retire_old_keys(snapshot, self._environment.sealer, managers)

        return await self._writer.commit_or_dry_run(request, draft)


async def reencrypt_secrets(environment: SchedulerEnvironment, fence: Compare) -> None:
    """Activate a new key once all schedulers have it, then re-encrypt with it, forever."""
    store, mirror = environment.store, environment.mirror
    sealer, log = environment.sealer, environment.log
    while True:
        await sleep_in_step(environment.clock, _POLL_INTERVAL_S)
        try:
            await _activate_key_or_reencrypt_batch(store, mirror.snapshot, sealer, fence, log)
        except DrayError as error:
            log.warning("secrets not re-encrypted", error=str(error))


async def _activate_key_or_reencrypt_batch(
    store: Store, snapshot: Snapshot, sealer: Sealer, fence: Compare, log: Logger
) -> None:
    """Activate the new key or re-encrypt one batch; the next step retries write conflicts."""
    record = activate_newest_key(snapshot)
    if record is not None:
        revision = snapshot.mod_revisions[SEALING_KEYS_KEY]
        compare = Compare(SEALING_KEYS_KEY, CompareField.MOD_REVISION, revision)
        txn = Txn((fence, compare), (Put(SEALING_KEYS_KEY, encode(record)),))
        if isinstance(await store.commit(txn), Committed):
            log.info("a new key encrypts the secrets", number=record.sealing)
        return
    record = snapshot.sealing or initial_sealing_record(sealer)
    if record.sealing != sealer.active_key_number:
        return  # this scheduler has not loaded the active key yet
    names = values_with_old_key(snapshot, record)
    count = 0
    for name in names[:_BATCH_SIZE]:
        count += await _reencrypt_value(store, name, sealer, fence)
    if count:
        log.info("secrets re-encrypted", count=count, left=len(names) - count)


async def _reencrypt_value(store: Store, name: str, sealer: Sealer, fence: Compare) -> bool:
    """Re-encrypt one value; return False if it was changed or deleted concurrently."""
    item = (await store.get(name)).item
    if item is None:
        return False
    if name == CA_KEY:
        value = encode(reencrypt_cas(decode_as(item, AuthorityRecord), sealer))
    else:
        key = parse_key(name)
        assert key is not None
        value = encode(sealer.seal(sealer.unseal(decode_as(item, key.kind.record_class))))
    compare = Compare(name, CompareField.MOD_REVISION, item.mod_revision)
    return isinstance(await store.commit(Txn((fence, compare), (Put(name, value),))), Committed)
