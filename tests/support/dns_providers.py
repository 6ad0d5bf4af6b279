"""Mocks of the DNS APIs of Cloudflare, Hetzner and Route 53 on loopback, with two items a page."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

ZONE = "example.com"
TOKEN = "secret0token0of0the0test"
_PAGE_SIZE = 2


class MockProvider:
    """One zone. Each record is a dict with a name, type, content and TTL.

    Attributes:
        failure: An HTTP status for all requests; its message repeats the token.
        history: The contents of all records after each write.
        zone: The zone's name, as Cloudflare finds and lists it.
        writes_awaited: Hetzner's actions run until there have been so many writes.
    """

    def __init__(self, provider):
        self.provider, self.url, self.failure = provider, "", 0
        self.credentials = f"KEYID:{TOKEN}" if provider == "route53" else TOKEN
        self.records, self.history = [], []
        self.zone, self.writes_awaited = ZONE, 0
        self._ids = itertools.count(1)

    def add(self, name, kind, *contents, ttl=120, **settings):
        """Add records."""
        shared = {"name": name, "type": kind, "ttl": ttl, **settings}
        self.records += [{**shared, "id": str(next(self._ids)), "content": c} for c in contents]

    def select(self, name, kind="A"):
        """Return the records of a name and type."""
        return [item for item in self.records if (item["name"], item["type"]) == (name, kind)]

    def resolve(self, name, kind="A"):
        """Return their sorted contents."""
        return sorted(item["content"] for item in self.select(name, kind))

    def serve(self, method, target, authorization, body):
        """Return the status and the body of a response."""
        is_known = authorization == f"Bearer {TOKEN}" or "Credential=KEYID/" in authorization
        if self.failure or not is_known:
            error = {"code": "refused", "message": f"no access with {authorization}\x1b[0m"}
            return self.failure or 403, {"errors": [error], "error": error}
        url = urlsplit(target)
        serve = getattr(self, f"_serve_{self.provider}")
        path = unquote(url.path).strip("/").split("/")
        response = serve([method, *path], dict(parse_qsl(url.query)), body)
        if method != "GET":
            self.history.append({item["content"] for item in self.records})
        return (404, {}) if response is None else (200, response)

    def _replace(self, name, kind, contents, ttl):
        self.records = [item for item in self.records if item not in self.select(name, kind)]
        self.add(name, kind, *contents, ttl=ttl)

    def _list_sets(self):
        keys = sorted({(item["name"], item["type"]) for item in self.records})
        return [(*key, self.select(*key)[0]["ttl"], self.resolve(*key)) for key in keys]

    def _serve_cloudflare(self, route, query, body):
        items = []
        match route:
            case ["GET", "zones"]:
                is_found = query["name"] == self.zone
                items = [{"id": "z", "name": self.zone, "status": "active"}] if is_found else []
            case ["GET", "zones", "z", "dns_records"]:
                items = [item for item in self.records if item["name"] == query["name.exact"]]
            case ["POST", "zones", "z", "dns_records"]:
                self.records.append({**json.loads(body), "id": str(next(self._ids))})
            case ["PATCH", "zones", "z", "dns_records", key]:
                next(item for item in self.records if item["id"] == key).update(json.loads(body))
            case ["DELETE", "zones", "z", "dns_records", key]:
                self.records = [item for item in self.records if item["id"] != key]
            case _:
                return None
        page, _, last = _cut_page(items, query)
        return {"errors": [], "result": page, "result_info": {"total_pages": last}}

    def _serve_hetzner(self, route, query, body):
        fields = json.loads(body or "{}")
        contents = [item["value"] for item in fields.get("records", ())]
        match route:
            case ["GET", "zones", "example.com"]:
                return {"zone": {"id": 1, "name": ZONE, "ttl": 3600}}
            case ["GET", "zones", "1", "rrsets"]:
                shared = {"name": query["name"], "zone": 1}
                rrsets = [
                    {**shared, "type": kind, "ttl": ttl, "records": [{"value": v} for v in values]}
                    for name, kind, ttl, values in self._list_sets()
                    if name == _qualify(query["name"])
                ]
                page, number, last = _cut_page(rrsets, query)
                following = number + 1 if number < last else None
                pagination = {"page": number, "per_page": _PAGE_SIZE, "next_page": following}
                return {"rrsets": page, "meta": {"pagination": pagination}}
            case ["GET", "actions", "1"]:
                is_done = len(self.history) >= self.writes_awaited
                return {"action": {"id": 1, "status": "success" if is_done else "running"}}
            case ["POST", "zones", "1", "rrsets"]:
                self.add(_qualify(fields["name"]), fields["type"], *contents, ttl=fields["ttl"])
            case ["POST", "zones", "1", "rrsets", name, kind, "actions", "set_records"]:
                key = (_qualify(name), kind)
                self._replace(*key, contents, self.select(*key)[0]["ttl"])
            case ["POST", "zones", "1", "rrsets", name, kind, "actions", "change_ttl"]:
                key = (_qualify(name), kind)
                self._replace(*key, self.resolve(*key), fields["ttl"])
            case ["DELETE", "zones", "1", "rrsets", name, kind]:
                self._replace(_qualify(name), kind, (), 0)
            case _:
                return None
        return {"action": {"id": 1, "status": "running"}, "rrset": {"id": "new/A", "zone": 1}}

    def _serve_route53(self, route, query, body):
        match route:
            case ["GET", _, "hostedzonesbyname"]:
                zones = "".join(
                    _xml(HostedZone=_xml(Id=key, Name=f"{ZONE}.", Config=_xml(PrivateZone=flag)))
                    for key, flag in (("/hostedzone/P", "true"), ("/hostedzone/Z", "false"))
                )
                return _xml(Response=_xml(HostedZones=zones))
            case ["GET", _, "hostedzone", "Z", "rrset"]:
                start = (_unescape(query["name"]), query.get("type", ""))
                sets = [item for item in self._list_sets() if item[:2] >= start]
                page = _xml(ResourceRecordSets="".join(map(_render_set, sets[:_PAGE_SIZE])))
                for name, kind, *_ in sets[_PAGE_SIZE:][:1]:
                    page += _xml(IsTruncated="true", NextRecordName=name, NextRecordType=kind)
                return _xml(Response=page)
            case ["POST", _, "hostedzone", "Z", "rrset"]:
                fields = dict(re.findall(r"<(\w+)>([^<]+)", body))
                contents = (
                    re.findall("<Value>([^<]+)", body) if fields["Action"] == "UPSERT" else ()
                )
                self._replace(
                    _unescape(fields["Name"]), fields["Type"], contents, int(fields["TTL"])
                )
                return _xml(Response="")
        return None


def _cut_page(items, query):
    number = int(query.get("page", 1))
    return items[(number - 1) * _PAGE_SIZE :][:_PAGE_SIZE], number, -(-len(items) // _PAGE_SIZE)


def _qualify(name):
    return ZONE if name == "@" else f"{name}.{ZONE}"


def _unescape(name):
    return name.replace(r"\052", "*").rstrip(".")


def _xml(**elements):
    return "".join(f"<{tag}>{text}</{tag}>" for tag, text in elements.items())


def _render_set(rrset):
    name, kind, ttl, values = rrset
    records = "".join(_xml(ResourceRecord=_xml(Value=value)) for value in values)
    escaped = name.replace("*", r"\052") + "."
    return _xml(ResourceRecordSet=_xml(Name=escaped, Type=kind, TTL=ttl, ResourceRecords=records))


@contextlib.contextmanager
def mock_provider(provider):
    """Serve a mock. It is also the proxy of child processes, so they reach no other HTTP server."""
    mock, strays = MockProvider(provider), []

    class Handler(BaseHTTPRequestHandler):
        def respond(self):
            if not self.path.startswith("/"):
                strays.append(self.path)
                self.send_error(502)
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            status, reply = mock.serve(self.command, self.path, self.headers["Authorization"], body)
            is_xml = isinstance(reply, str)
            self.send_response(status)
            self.send_header("Content-Type", "text/xml" if is_xml else "application/json")
            self.end_headers()
            self.wfile.write((reply if is_xml else json.dumps(reply)).encode())

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = do_CONNECT = respond

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        mock.url = f"http://127.0.0.1:{server.server_port}"
        for scheme, value in (
            ("http", mock.url),
            ("https", mock.url),
            ("no", "127.0.0.1,localhost"),
        ):
            patch.setenv(f"{scheme}_proxy", value)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield mock
        finally:
            server.shutdown()
            thread.join()
    assert not strays
