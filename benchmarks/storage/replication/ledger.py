"""Serves the bank over HTTP, in a container: `ledger.py postgres|sqlite`.

`/write/N` commits a transfer with the number N. `/check/N` returns whether the sums match, and the
numbers from N on. With a volume at /log, each commit is followed by its count there; the two
volumes are sound only if they show the same instant.
"""

from __future__ import annotations

import importlib
import json
import os
import random
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Final

bank = importlib.import_module("bank")
COUNT: Final = Path("/log/count")
TORN: Final = Path("/data/torn")


def connect(kind):
    """Open the database, as soon as it accepts connections."""
    while True:
        try:
            return bank.connect(kind)
        except importlib.import_module("psycopg2").OperationalError:
            time.sleep(0.1)


def query(statement):
    """Return the rows of a statement."""
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor.fetchall() if cursor.description else []


def record_count():
    """Write the number of commits to the second volume."""
    if COUNT.parent.is_dir():
        descriptor = os.open(COUNT, os.O_WRONLY | os.O_CREAT | os.O_SYNC)
        os.write(descriptor, b"%12d" % (query("SELECT max(rowid) FROM ledger")[0][0] or 0))
        os.close(descriptor)


def write(number):
    """Commit one transfer."""
    amount = random.randint(1, 100)
    for change in (amount, -amount):
        query(
            f"UPDATE accounts SET balance = balance + {change}, moves = moves + 1"  # noqa: S608
            f" WHERE id = {random.randrange(bank.ACCOUNTS)}"
        )
    query(f"INSERT INTO ledger VALUES ({number}, '')")  # noqa: S608
    connection.commit()
    record_count()
    return number


def check(first):
    """Return whether the data is sound, and the numbers of its transfers from `first` on."""
    is_sound = query(bank.CHECK)[0][0] != "sound=-1" and not TORN.exists()
    rows = query(f"SELECT amount FROM ledger WHERE amount >= {first}")  # noqa: S608
    connection.commit()
    return {"is_sound": is_sound, "numbers": [number for (number,) in rows]}


class Handler(BaseHTTPRequestHandler):
    """Answers one request. If the database has gone, the process exits and is restarted."""

    timeout = 2

    def do_GET(self):
        """Write or check."""
        _, action, number = self.path.split("/")
        try:
            body = json.dumps({"write": write, "check": check}[action](int(number))).encode()
        except connection.Error:
            os._exit(1)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Log nothing."""


if __name__ == "__main__":
    connection = connect(sys.argv[1])
    for statement in bank.SCHEMA[:2]:
        query(statement)
    if not query("SELECT id FROM accounts LIMIT 1"):
        query(bank.SCHEMA[2])
    connection.commit()
    if COUNT.exists() and COUNT.stat().st_size:
        ahead = (query("SELECT max(rowid) FROM ledger")[0][0] or 0) - int(COUNT.read_text())
        if ahead not in (0, 1):
            TORN.touch()
    record_count()
    HTTPServer(("", 8000), Handler).serve_forever()
