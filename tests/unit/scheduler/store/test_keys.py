"""What is stored under a key is found there by every later release."""

from __future__ import annotations

from dray.scheduler.store.core.keys import KEY_ROOT, KeyKind

STORED = """
assignments authority cluster contents environments events ingress-keys keyring leader
moving node-names nodes pending ports projects rebalancing requests revisions schedulers
sealing services staged status/cron status/jobs status/moves status/nodes status/rollouts
status/runs status/scaling status/volumes subnets tokens users vips
"""


def test_etcd_key_names_are_stable() -> None:
    """A key that is called otherwise hides what older releases have written; new ones may come."""
    assert KEY_ROOT == "/dray/v1/"
    assert set(STORED.split()) <= {kind.path for kind in KeyKind}
