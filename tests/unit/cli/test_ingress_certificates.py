"""How the CLI describes certificates, and which EAB settings it refuses."""

from __future__ import annotations

import argparse
from dataclasses import replace

import pytest

from dray.cli.views.certificates import describe_certificate
from dray.cli.workflows.ingress.proxy_options import parse_acme_flags
from dray.errors import UsageError
from dray.views import CertificateStatus, IngressSettings

NOW_S, DAY_S = 1e9, 86_400.0
VALID = CertificateStatus("a.example.com", "acme CA", "acme CA", NOW_S + 30 * DAY_S)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "30 more days, from CA"),
        ({"ends_unix_s": NOW_S - 60}, "expired, from CA"),
        ({"ends_unix_s": 0.0}, "waiting from CA"),
        (
            {"problem": "no DNS", "next_attempt_unix_s": NOW_S + 240},
            "30 more days, from CA; renewal fails: no DNS; next try in 4 min",
        ),
        (
            {"ends_unix_s": 0.0, "problem": "no DNS", "next_attempt_unix_s": NOW_S},
            "none yet: no DNS; trying again now",
        ),
        (
            {"next_issuer": "acme staging"},
            "30 more days, from CA; not renewed while the CA is a staging server",
        ),
        (
            {"issuer": "secret shop/tls 01", "ends_unix_s": NOW_S + 3 * DAY_S, "is_expiring": True},
            "expires in 3 d, from the secret shop/tls; "
            "put a new one in the secret and run `dray up`",
        ),
    ],
)
def test_a_certificates_description_shows_days_left_expiry_or_the_next_retry(changes, text):
    """One that expired a minute ago has no days left."""
    assert describe_certificate(replace(VALID, **changes), NOW_S) == text


def parse(key_id, key_file):
    """Return the settings of these two flags."""
    flags = {"acme_url": "https://ca.test/dir", "acme_authority": None, "email": ""}
    return parse_acme_flags(
        argparse.Namespace(acme_eab_key_id=key_id, acme_eab_key_file=key_file, **flags)
    )


@pytest.mark.parametrize(
    "content", [b"", b"key: secret", b"secret123", b"secret" * 200, b"\xff\xfe"]
)
def test_a_bad_eab_key_is_refused_without_showing_it(tmp_path, content):
    """It is empty, not base64url, or too long."""
    (tmp_path / "key").write_bytes(content)
    cause = "only the HMAC key" if content.isascii() else "is not UTF-8"
    with pytest.raises(UsageError, match=cause) as raised:
        parse("id", str(tmp_path / "key"))
    assert "secret" not in str(raised.value)


def test_an_eab_key_needs_its_id_and_may_be_in_plain_base64(tmp_path):
    """The settings' repr omits it."""
    (tmp_path / "key").write_text("ab+/cd==\r\n")
    settings = IngressSettings(**parse("id", str(tmp_path / "key")))
    assert settings.acme_eab_key == "ab-_cd"
    assert settings.acme_eab_key not in repr(settings)
    for key_id, key_file in (("id", None), ("", str(tmp_path / "key"))):
        with pytest.raises(UsageError, match="go together"):
            parse(key_id, key_file)
