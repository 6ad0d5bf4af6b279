"""Runs a webhook and an SMTP server on the lab's switch: `receiver.py ADDRESS`.

Prints a line of JSON for each message: its time, its channel, its title and its text.
"""

from __future__ import annotations

import email.policy
import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

from aiosmtpd.controller import Controller

HTTP_PORT: Final = 8025
SMTP_PORT: Final = 2525


def record(channel, title, text):
    """Print one message."""
    message = {"at_s": time.monotonic(), "channel": channel, "title": title, "text": text}
    print(json.dumps(message), flush=True)


class Webhook(BaseHTTPRequestHandler):
    """Accepts every POST."""

    def do_POST(self):
        """Record an alert."""
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        record("webhook", body["title"], body["text"])
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        """Log nothing."""


class Mailbox:
    """Accepts every mail."""

    async def handle_DATA(self, _server, _session, envelope):
        """Record an alert."""
        mail = email.message_from_bytes(envelope.content, policy=email.policy.SMTP)
        record("mail", mail["Subject"], mail.get_content())
        return "250 OK"


if __name__ == "__main__":
    Controller(Mailbox(), sys.argv[1], SMTP_PORT, server_hostname="lab", ready_timeout=60).start()
    ThreadingHTTPServer((sys.argv[1], HTTP_PORT), Webhook).serve_forever()
