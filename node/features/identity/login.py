"""Runs the loop that keeps this node's login, and reports its failures."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dray.contexts.saved_context import NODE_LOGIN_DIRECTORY
from dray.errors import DrayError
from dray.model import FaultKind
from dray.node.system.signals import ChangeSignal, wait_at_most

if TYPE_CHECKING:
    from dray.node.certificate.files import CertificateStore
    from dray.node.daemon.node import Node
    from dray.tls import Tls

CHECK_INTERVAL_S: Final = 60.0  # no event reports new permissions of Docker's socket
RETRY_INTERVAL_S: Final = 5.0


async def keep_login(node: Node, certificate: CertificateStore, changed: ChangeSignal) -> None:
    """Follow the leader's word on the login; a node without one only waits for `changed`."""
    while True:
        version, login = changed.version, node.session.login
        wait_s = None
        is_granted = login is not None and bool(login.user)
        if is_granted or await asyncio.to_thread(NODE_LOGIN_DIRECTORY.exists):
            faults, wait_s = {}, CHECK_INTERVAL_S
            try:
                await _update_files(node, certificate)
            except (OSError, DrayError) as error:
                text = f"cannot update the login for scripts in {NODE_LOGIN_DIRECTORY}: {error}"
                faults, wait_s = {FaultKind.CERTIFICATE: text}, RETRY_INTERVAL_S
            node.host.faults.set_fault_messages("login", faults)
        else:
            node.host.faults.set_fault_messages("login", {})
        await wait_at_most(changed.wait(version), wait_s)


async def _update_files(node: Node, certificate: CertificateStore) -> None:
    from dray.node.certificate.login import LoginFiles, WantedLogin, request_login

    session, files = node.session, LoginFiles(NODE_LOGIN_DIRECTORY, node.settings.engine_socket)
    if session.login is None:  # no leader has said yet whether it is still granted
        await asyncio.to_thread(files.follow_socket)
        return
    schedulers = session.list_scheduler_addresses()

    async def issue(key: bytes) -> Tls:
        return await request_login(schedulers, await certificate.read_async(), key)

    wanted = WantedLogin(session.login, node.cluster_id, session.trusted_ca_ids, schedulers)
    await files.update(wanted, issue, node.clock.unix_s())
