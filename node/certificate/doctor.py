"""Checks the node's certificate for `dray node doctor`, without needing the daemon."""

from __future__ import annotations

from dray.access.certificate_info import read_validity
from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.node.certificate.core.renewal_timing import format_utc_time, is_expiring_soon
from dray.node.certificate.core.tls_diagnosis import diagnose_tls_failure
from dray.node.certificate.scheduler_client import probe_schedulers
from dray.tls import TlsFiles

__all__ = ["find_certificate_problems"]


def find_certificate_problems(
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
    validity, is_issued = read_validity(tls.cert), bool(tls.server_name)
    handshake = probe_schedulers(schedulers, files)
    diagnosis = diagnose_tls_failure(validity, handshake, now_unix_s, is_issued=is_issued)
    if diagnosis is not None:
        return ((diagnosis.problem, diagnosis.remedy),)
    if is_expiring_soon(validity, now_unix_s):
        reason = "the log says why it was not renewed: journalctl -u dray-node"
        repair = (
            reason if is_issued else "replace it before then; the daemon reloads it automatically"
        )
        return (
            (
                f"this node's certificate expires on {format_utc_time(validity.expires_unix_s)}",
                repair,
            ),
        )
    return ()
