"""Checks the node's certificate for `dray node doctor`, without needing the daemon."""

from __future__ import annotations

from dray.access.certificate_info import validity_of
from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.node.certificate.core.dates import date, is_expiring_soon
from dray.node.certificate.core.refusals import diagnose_tls_failure
from dray.node.certificate.scheduler_client import probe_schedulers
from dray.tls import TlsFiles

__all__ = ["certificate_problems"]


def certificate_problems(
    files: TlsFiles | None, schedulers: tuple[HostPort, ...], now_unix_s: float
) -> tuple[tuple[str, str], ...]:
    """Return (problem, fix) pairs for the node's certificate and clock. Blocks.

    Args:
        files: The certificate; None: the node has none.
        schedulers: The schedulers that the node connects to.
        now_unix_s: The host's clock.
    """
    if files is None:
        return ()
    try:
        tls = files.read()
    except FailedPrecondition as error:
        return ((error.message, "restore the file, or join again: `dray join ADDRESS --token …`"),)
    validity, is_issued = validity_of(tls.cert), bool(tls.server_name)
    handshake = probe_schedulers(schedulers, files)
    diagnosis = diagnose_tls_failure(validity, handshake, now_unix_s, is_issued=is_issued)
    if diagnosis is not None:
        return ((diagnosis.problem, diagnosis.repair),)
    if is_expiring_soon(validity, now_unix_s):
        reason = "the log says why it was not renewed: journalctl -u dray-node"
        repair = (
            reason if is_issued else "replace it before then; the daemon reloads it automatically"
        )
        return ((f"this node's certificate expires on {date(validity.ends_unix_s)}", repair),)
    return ()
