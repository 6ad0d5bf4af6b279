"""Sends one alert in a process of its own, so that the scheduler never loads Apprise's plugins.

It reads a JSON object with `url`, `service_name` (empty: not known yet) and `message`; without a
message it only checks the URL. It writes one with `service_name` and `error`, which never repeats
the URL.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
import resource
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import requests  # noqa: TID251 - Apprise is built on it

from dray import __version__
from dray.scheduler.features.alerts.core.chat import defuse_markup, summarise_problems
from dray.utils.outgoing_tls import configure_libraries

REQUEST_TIMEOUT_S: Final = 10.0
_TITLE_MARKUP_CHARS_MAX: Final = 20
_SECRET_PART: Final = re.compile(r"[^/?&=:@#]{6,}")
_MAIL: Final = "E-Mail"
_CAUSE_PREFIX: Final = "Socket Exception: "
_ENCODING_HINT: Final = "in a user name or password, write @ as %40, # as %23, / as %2F, ? as %3F"
_PLAIN_SERVICES: Final = frozenset({_MAIL, "JSON", "XML", "Form", "ntfy"})  # no mentions


def main() -> None:
    """Serve one request."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a dump would hold the URL
    configure_libraries()
    request = json.load(sys.stdin)
    service_name, error = _serve(request["url"], request["message"], request["service_name"])
    for part in _SECRET_PART.findall(request["url"].partition("://")[2]):
        error = error.replace(part, "…").replace(unquote(part), "…")
    json.dump({"service_name": service_name, "error": error}, sys.stdout)


def _serve(url: str, message: dict[str, Any] | None, name: str) -> tuple[str, str]:
    is_http = url.lower().startswith(("http://", "https://"))
    if name == "Heartbeat":
        if not is_http:
            return "", "a heartbeat needs an http:// or https:// URL"
        return name, _request("GET", url, None, is_check=message is None)
    if name == "Webhook":
        return name, _request("POST", url, message, is_check=message is None)
    import apprise

    with _capture_warnings() as captured:
        plugin = apprise.Apprise.instantiate(url)
        if plugin is None and not is_http:
            return "", f"Apprise does not accept the URL: {_find_reason(captured)}"
    if plugin is None:
        return _serve(url, message, "Webhook")
    name = str(plugin.service_name)
    if message is None:
        # Apprise ends the password at the first @, and takes the rest of it for the server.
        authority = re.split(r"[/?#]", url.partition("://")[2])[0]
        if name == _MAIL and (authority.count("@") > 1 or not getattr(plugin, "smtp_host", "")):
            return "", f"the URL names no valid mail server; {_ENCODING_HINT}"
        return name, ""
    links = {problem["url"] for problem in message["problems"] if "url" in problem}
    escape: Callable[[str], str] = (
        str if name in _PLAIN_SERVICES else partial(defuse_markup, links=links)
    )
    title, text = escape(message["title"]), escape(message["text"])
    # By default Apprise sends any length, and a service would refuse every retry too.
    if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
        chars_max = plugin.body_maxlen - len(title) - _TITLE_MARKUP_CHARS_MAX
        if len(text) > chars_max and message["problems"]:
            text = summarise_problems(message["problems"], chars_max, escape)
    kinds = {"firing": apprise.NotifyType.FAILURE, "resolved": apprise.NotifyType.SUCCESS}
    kind = kinds.get(message["status"], apprise.NotifyType.INFO)
    with _capture_warnings(with_causes=name == _MAIL) as captured:
        result = apprise.Apprise(plugin).notify(text, title, kind, apprise.NotifyFormat.TEXT)
        return name, "" if result else _find_reason(captured)


@contextlib.contextmanager
def _capture_warnings(*, with_causes: bool = False) -> Iterator[list[str]]:
    """Collect Apprise's warnings, in which it gives the reason of a failure.

    It logs a mail server's response only at debug level. `with_causes` collects those lines too;
    those of other services may hold their tokens.
    """
    logger, lines = logging.getLogger("apprise"), list[str]()

    def collect(record: logging.LogRecord) -> bool:
        line = record.getMessage()
        if record.levelno >= logging.WARNING or line.startswith(_CAUSE_PREFIX):
            lines.append(line)
        return False

    logger.setLevel(logging.DEBUG if with_causes else logging.WARNING)
    handler = logging.StreamHandler()  # writes nothing: its filter rejects every record
    handler.addFilter(collect)
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)


def _request(method: str, url: str, body: dict[str, Any] | None, *, is_check: bool) -> str:
    """Return why a request failed; empty: it did not. A redirect would turn a POST into a GET."""
    try:
        if is_check:
            requests.Request(method, url).prepare()
            return ""
        with requests.request(
            method,
            url,
            json=body,
            headers={"User-Agent": f"dray/{__version__}"},
            timeout=REQUEST_TIMEOUT_S,
            allow_redirects=method == "GET",
            stream=True,
        ) as response:
            is_accepted = 200 <= response.status_code < 300
            return "" if is_accepted else f"HTTP status {response.status_code}"
    except requests.Timeout:
        return f"no response within {REQUEST_TIMEOUT_S:g} s"
    except (requests.RequestException, ValueError) as error:
        if is_check:
            return f"the URL is not valid; {_ENCODING_HINT}"
        cause: BaseException = error
        while (inner := cause.__cause__ or cause.__context__) is not None:
            cause = inner
        return getattr(cause, "strerror", None) or f"the request failed: {type(error).__name__}"


def _find_reason(lines: list[str]) -> str:
    """Return the last cause, or else the last warning, as one line."""
    causes = [line.removeprefix(_CAUSE_PREFIX) for line in lines if line.startswith(_CAUSE_PREFIX)]
    return (causes or lines or [""])[-1].strip().rpartition("\n")[2] or "it gave no reason"


if __name__ == "__main__":
    main()
