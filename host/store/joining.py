"""Makes the local etcd a voting member of a running cluster, or leaves the cluster as it was."""

from __future__ import annotations

import asyncio
import itertools
import tempfile
from pathlib import Path
from typing import Final

from dray.access.ca_rotation import CaBundle
from dray.addresses import parse_service_urls
from dray.cluster.ports import PEER_PORT
from dray.errors import DeadlineExceeded, DrayError, Unavailable
from dray.host.core.etcd_versions import check_etcd_can_join, find_oldest_version
from dray.host.layout import HostLayout
from dray.host.steps import SetupSteps
from dray.host.store.certificate import issue_etcd_certificate
from dray.host.store.members import (
    add_etcd_learner,
    has_etcd_data,
    move_etcd_data_aside,
    promote_member,
    remove_learner,
)
from dray.host.store.program import choose_etcd_minor, read_etcd_version, record_etcd_minor
from dray.host.store.settings import render_etcd_settings
from dray.tls import Tls
from dray.utils import strict_path
from dray.views import ManagerKeys

PROMOTE_ATTEMPT_S: Final = 2.0  # between two checks that the local etcd still runs
SILENT_ATTEMPTS: Final = 8


def issue_temporary_credentials(keys: ManagerKeys, address: str, now_unix_s: float) -> Tls:
    """Return client credentials for the cluster's etcd, without keeping any key on this host."""
    ca_bundle = CaBundle.from_pem(keys.store_authority, keys.store_authority_key)
    with tempfile.TemporaryDirectory() as directory:
        layout = HostLayout(Path(directory))
        issue_etcd_certificate(layout, ca_bundle, address, now_unix_s, keys.store_endorsements)
        return layout.etcd_tls_files.read()


async def check_etcd_version(urls: str, tls: Tls) -> None:
    """Refuse an installed etcd that cannot join the cluster at these comma-separated URLs.

    Raises:
        FailedPrecondition: It cannot.
    """
    versions = await _fetch_member_versions(urls, tls)
    minor = await asyncio.to_thread(choose_etcd_minor, find_oldest_version(versions))
    check_etcd_can_join(await asyncio.to_thread(read_etcd_version, minor), versions)


async def _fetch_member_versions(urls: str, tls: Tls) -> list[str]:
    from dray.scheduler.store.etcd import EtcdStore
    from dray.scheduler.store.etcd.member_sync import fetch_current_members_status

    addresses = [url.address for url in parse_service_urls(urls)]
    store = EtcdStore(addresses, tls)
    try:
        status = await fetch_current_members_status(store, addresses[0])
    finally:
        await store.close()
    return [member.version for member in status.members]


async def join_etcd(steps: SetupSteps, urls: str, tls: Tls, name: str, address: str) -> None:
    """Add the local etcd as a learner, start it, and promote it once it has caught up.

    A learner that fails is removed again: etcd allows only one, so it would block other hosts.

    Args:
        urls: The comma-separated client URLs of the other members.
        tls: A client certificate from etcd's CA.
        name: This host's member name.

    Raises:
        DrayError: etcd refused the member, or it did not catch up. The call can be retried.
    """
    layout = steps.layout
    had_settings = await asyncio.to_thread(strict_path.exists, layout.etcd_settings_file)
    has_data = await asyncio.to_thread(has_etcd_data, layout)
    if not has_data:
        version = find_oldest_version(await _fetch_member_versions(urls, tls))
        await asyncio.to_thread(lambda: record_etcd_minor(layout, choose_etcd_minor(version)))
    members = await asyncio.to_thread(add_etcd_learner, urls, tls, name, address, has_data=has_data)

    attempts = itertools.count(1)

    async def is_promoted() -> bool:
        try:
            await asyncio.to_thread(promote_member, urls, tls, address, wait_s=PROMOTE_ATTEMPT_S)
        except DeadlineExceeded as error:
            problem = (
                "it has not caught up with the other managers; check that firewalls let them "
                f"reach this host's ports, such as TCP {PEER_PORT}"
            )
            if next(attempts) == SILENT_ATTEMPTS:
                steps.report_progress(f"{'etcd':<10} {problem}")
            raise Unavailable(problem) from error
        return True

    try:
        await steps.start_etcd(render_etcd_settings(layout, name, address, members))
        await steps.wait_for_daemon("etcd", is_promoted, report_ready=False)
    except DrayError:
        await _withdraw_learner(steps, urls, tls, address, keep_settings=had_settings)
        raise


async def _withdraw_learner(
    steps: SetupSteps, urls: str, tls: Tls, address: str, *, keep_settings: bool
) -> None:
    """Remove the local member if it is still a learner, and stop its etcd."""
    try:
        if not await asyncio.to_thread(remove_learner, urls, tls, address):
            return
        await steps.service_manager.stop("etcd")
    except DrayError as error:
        steps.report_progress(
            f"warning: this host may still be a learner of etcd: {error.message}; run the command "
            "again, or `dray leave --force`"
        )
        return
    await asyncio.to_thread(move_etcd_data_aside, steps.layout, "retry")
    if not keep_settings:
        await asyncio.to_thread(steps.layout.etcd_settings_file.unlink, missing_ok=True)
