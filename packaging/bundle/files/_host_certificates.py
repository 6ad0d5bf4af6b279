"""Makes the bundle's Python trust the host's CAs, wherever its distribution keeps them."""

import os

FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL, Fedora, Amazon Linux
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
# Mozilla's list, for a host that has none.
FALLBACK = os.path.join(os.path.dirname(__file__), "site-packages/certifi/cacert.pem")


def where():
    """Return the file of trusted CAs. It replaces `certifi.where`."""
    candidates = (os.environ.get("SSL_CERT_FILE", ""), *FILES)
    return next((path for path in candidates if os.path.isfile(path)), FALLBACK)


def contents():
    """Return the trusted CAs. It replaces `certifi.contents`."""
    with open(where(), encoding="ascii", errors="ignore") as file:
        return file.read()


def set_default_verify_paths(context):
    """Load the trusted CAs. It replaces the method of `ssl.SSLContext`."""
    from _ssl import _SSLContext

    _SSLContext.set_default_verify_paths(context)  # only $SSL_CERT_FILE and $SSL_CERT_DIR
    if "SSL_CERT_FILE" not in os.environ:
        try:  # noqa: SIM105  (contextlib is slow to import)
            context.load_verify_locations(where())
        except OSError:  # empty or damaged: OpenSSL ignores that too, and verification fails
            pass
