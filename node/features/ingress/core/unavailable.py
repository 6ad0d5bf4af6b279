"""Builds the 503 response of a route whose service is stopped or accepts no connections."""

from __future__ import annotations

from typing import Any, Final

DEFAULT_PAGE: Final = (
    "<!doctype html><title>503 Service Unavailable</title>\n"
    "<h1>Service unavailable</h1><p>Please try again later.</p>\n"
)
RETRY_AFTER_S: Final = 30


def build_unavailable_handler(page: str) -> dict[str, Any]:
    """Return the Caddy handler that responds with a page; empty: the default one."""
    return {
        "handler": "static_response",
        "status_code": 503,
        "headers": {
            "Content-Type": ["text/html; charset=utf-8"],
            "Cache-Control": ["no-store"],
            "Retry-After": [str(RETRY_AFTER_S)],
        },
        "body": _escape_placeholders(page or DEFAULT_PAGE),
    }


def _escape_placeholders(text: str) -> str:
    """Escape braces, which Caddy would expand, even to the contents of its files.

    Caddy 2.6 removes no escapes from a text without an opening brace.
    """
    return text.replace("{", r"\{").replace("}", r"\}") if "{" in text else text
