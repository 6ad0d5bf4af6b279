"""Records in a restored or recovered store which instance of its cluster it is."""

from __future__ import annotations

import secrets

from dray.clock import SystemClock
from dray.cluster.backup_instances import continue_instance, format_instance_id
from dray.errors import FailedPrecondition
from dray.model import ClusterRecord
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.interface import Put, Store, Txn
from dray.scheduler.store.mirror import NO_CLUSTER_HINT

__all__ = ["record_instance"]


async def record_instance(store: Store, *, is_new: bool) -> None:
    """Start a new instance or keep the present one; call it before the generation is raised.

    Raises:
        DrayError: The store holds no cluster, or failed.
    """
    if (item := (await store.get(CLUSTER_KEY)).item) is None:
        raise FailedPrecondition("there is no cluster in this etcd", hint=NO_CLUSTER_HINT)
    new_id = format_instance_id(SystemClock().unix_s(), secrets.token_bytes(4)) if is_new else ""
    cluster = continue_instance(decode_as(item, ClusterRecord), new_id)
    await store.commit(Txn((), (Put(CLUSTER_KEY, encode(cluster)),)))
