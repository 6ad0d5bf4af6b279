"""Checks the node's certificate for `dray node doctor`, without needing the daemon."""

from __future__ import annotations

from dray.access.reading import life_of
from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.node.certificate.contact import try_schedulers
from dray.node.certificate.core.dates import date, is_ending
from dray.node.certificate.core.refusals import refusal_of
from dray.tls import TlsFiles

__all__ = ["certificate_problems"]


def certificate_problems(
    files: TlsFiles | None, schedulers: tuple[HostPort, ...], now_unix_s: float
) -> tuple[tuple[str, str], ...]:
    """Return (problem, fix) pairs for the node's certificate and clock. Blocks.

    Args:
        files: The certificate; None: the node has none.
        schedulers: Whom the node connects to.
        now_unix_s: The machine's clock.
    """
    if files is None:
        return ()
    try:
        tls = files.read()
    except FailedPrecondition as error:
        return ((error.message, "put the file back, or join again: `dray join ADDRESS --token …`"),)
    validity, is_issued = life_of(tls.cert), bool(tls.server_name)
    handshake = try_schedulers(schedulers, files)
    refusal = refusal_of(validity, handshake, now_unix_s, is_issued=is_issued)
    if refusal is not None:
        return ((refusal.problem, refusal.repair),)
    if is_ending(validity, now_unix_s):
        why = "the log says why it was not renewed: journalctl -u dray-node"
        repair = why if is_issued else "replace it in time; the daemon loads the new one by itself"
        return ((f"this machine's certificate expires on {date(validity.ends_unix_s)}", repair),)
    return ()
