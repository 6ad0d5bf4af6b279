"""Decides which certificates dray accepts from servers outside the cluster.

It accepts the CAs that curl and Docker accept. Python's default, `VERIFY_X509_STRICT`, also demands
the extensions of RFC 5280, which a CA made with a plain `openssl req -x509` lacks. Signatures,
dates, host names and the CA flag are checked either way. Connections within the cluster do not use
this module.
"""

from __future__ import annotations

import ssl
from ssl import create_default_context as create_strict_context  # noqa: TID251 - this wraps it
from typing import Any


def create_client_context(ca_pem: str = "") -> ssl.SSLContext:
    """Return a context that trusts these CAs, or without any those of the system. Blocks."""
    return _create_default_context(cadata=ca_pem or None)


def _create_default_context(*args: Any, **options: Any) -> ssl.SSLContext:
    context = create_strict_context(*args, **options)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def configure_libraries() -> None:
    """Make all libraries in this process accept the same CAs.

    Only for a worker process that never connects to the cluster. Apprise and the DNS providers'
    libraries create their own contexts, and take none as an argument.
    """
    from urllib3 import connection  # noqa: TID251 - `requests` gets its contexts there
    from urllib3.util import create_urllib3_context  # noqa: TID251

    def create_context(**options: Any) -> ssl.SSLContext:
        context = create_urllib3_context(**options, verify_flags=ssl.VERIFY_X509_PARTIAL_CHAIN)
        context.load_default_certs()  # `requests` loads only Mozilla's list
        return context

    vars(connection)["create_urllib3_context"] = create_context
    vars(ssl)["create_default_context"] = _create_default_context  # for mail, AMQP and XMPP
