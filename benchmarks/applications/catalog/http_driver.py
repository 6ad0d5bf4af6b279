"""Sends the requests of the drivers that speak HTTP."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Container, Mapping
from http.client import HTTPConnection
from typing import Any, ClassVar, Final
from urllib.parse import urlencode

from benchmarks.applications.application import BadResponse, Driver

CONNECT_TIMEOUT_S: Final = 5
RESPONSE_TIMEOUT_S: Final = 30
USER: Final = "ann"
PASSWORD: Final = "example-password"
BASIC_LOGIN: Final = {
    "Authorization": "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
}


class HttpDriver(Driver):
    """Opens a connection for each request, and follows no redirects."""

    port: ClassVar[int]
    headers: Mapping[str, str] = {}

    def request(
        self,
        method: str,
        path: str,
        body: str = "",
        content_type: str = "text/plain",
        *,
        tolerate: Container[int] = (),
    ) -> str:
        """Return the body of a successful response, or "" if its status is in `tolerate`."""
        headers = {"Content-Type": content_type, **self.headers}
        connection = HTTPConnection(self.address, self.port, timeout=CONNECT_TIMEOUT_S)
        with contextlib.closing(connection):
            connection.connect()
            connection.sock.settimeout(RESPONSE_TIMEOUT_S)
            connection.request(method, path, body.encode() or None, headers)
            with connection.getresponse() as response:
                text = response.read().decode(errors="replace")
        if response.status in tolerate:
            return ""
        if response.status not in range(200, 300):
            raise BadResponse(f"{method} {path} returned {response.status}: {text[:200]!r}")
        return text

    def request_json(
        self, method: str, path: str, value: object = None, *, tolerate: Container[int] = ()
    ) -> Any:
        """Send and receive JSON. An empty or tolerated response becomes an empty dictionary."""
        body = "" if value is None else json.dumps(value)
        text = self.request(method, path, body, "application/json", tolerate=tolerate)
        return parse_json(text or "{}")

    def post_form(self, path: str, *, tolerate: Container[int] = (), **fields: str) -> str:
        """Submit a form as a browser does."""
        content_type = "application/x-www-form-urlencoded"
        return self.request("POST", path, urlencode(fields), content_type, tolerate=tolerate)

    def download(self, path: str) -> str:
        """Return a file's content, or "" if it does not exist."""
        return self.request("GET", path, tolerate=[404])


def parse_json(text: str) -> Any:
    """Parse the body of a response, or raise BadResponse."""
    try:
        return json.loads(text)
    except ValueError as error:
        raise BadResponse(f"the response is not JSON: {text[:200]!r}") from error
