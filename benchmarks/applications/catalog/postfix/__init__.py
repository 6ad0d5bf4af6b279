"""Postfix receives mail into a directory, from which Dovecot serves it. No mail leaves them."""

from __future__ import annotations

import contextlib
import imaplib
import re
import smtplib
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from benchmarks.applications.application import Application, BadResponse, Driver, Edit
from benchmarks.applications.catalog.http_driver import PASSWORD, RESPONSE_TIMEOUT_S, USER
from benchmarks.applications.catalog.images import Image

HERE: Final = Path(__file__).parent
MAIL: Final = Image(
    "mailserver:1",
    "postfix dovecot-imapd",
    HERE / "image",
    "postfix start-fg",
    entrypoint="docker-entrypoint.sh",
)
RECIPIENT: Final = f"{USER}@example.test"
DELIVERY_POLL_INTERVAL_S: Final = 0.2


class MailDriver(Driver):
    """Sends a message for each key over SMTP, and reads the mailbox over IMAP."""

    def check(self) -> None:
        """Have Postfix accept the recipient, and open the mailbox."""
        with self._connect_smtp() as smtp, self._open_mailbox():
            smtp.ehlo()
            smtp.mail(RECIPIENT)
            code, text = smtp.rcpt(RECIPIENT)
            if code != 250:
                raise BadResponse(f"the recipient was refused: {code} {text!r}")

    def write(self, key: str) -> None:
        """Send a message, and wait for it: until then, `read` would take it for lost."""
        with self._connect_smtp() as smtp:
            smtp.sendmail(RECIPIENT, RECIPIENT, f"Subject: {key}\r\n\r\nbody of {key}\r\n")
        deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
        while not self.read([key]):
            if time.monotonic() > deadline_s:
                raise BadResponse("the message was accepted, but not delivered")
            time.sleep(DELIVERY_POLL_INTERVAL_S)

    def read(self, keys: Sequence[str]) -> set[str]:
        """Fetch the bodies of all messages."""
        with self._open_mailbox() as (imap, count):
            parts = imap.fetch("1:*", "(BODY.PEEK[TEXT])")[1] if count else []
        bodies = b"".join(part[1] for part in parts if isinstance(part, tuple))
        return set(keys) & set(re.findall(r"body of (\w+)", bodies.decode()))

    def _connect_smtp(self) -> smtplib.SMTP:
        return smtplib.SMTP(self.address, 25, "client.example.test", RESPONSE_TIMEOUT_S)

    @contextlib.contextmanager
    def _open_mailbox(self) -> Iterator[tuple[imaplib.IMAP4, int]]:
        """Give a session with the number of messages."""
        try:
            with imaplib.IMAP4(self.address, 143, RESPONSE_TIMEOUT_S) as imap:
                imap.login(USER, PASSWORD)
                status, [count] = imap.select(readonly=True)
                if status != "OK":
                    raise BadResponse(f"the mailbox cannot be opened: {count!r}")
                yield imap, int(count)
        except imaplib.IMAP4.error as error:
            raise BadResponse(str(error)) from error


APPLICATION: Final = Application(
    "postfix",
    HERE / "project",
    lambda: [MAIL.build()],
    MailDriver,
    good_release=Edit("compose.yaml", "RELEASE=first", "RELEASE=r{n}"),
    bad_releases=[Edit("compose.yaml", "[dovecot, -F]", "[dovecot, -F, -c, /missing.conf]")],
    configuration_edit=Edit("main.cf", "recipient_limit = 500", "recipient_limit = 50{n}"),
    host_directory="mail",
)
