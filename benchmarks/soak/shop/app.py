"""The shop's web server, worker and migration. It runs in containers, on Debian's Python.

DEFECT makes a bad release: `crash` exits at once, `unhealthy` fails its health check, and
`crash_loop` exits after 12 s.
"""

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2
import redis

RELEASE = os.environ.get("RELEASE", "")
DEFECT = os.environ.get("DEFECT", "")
CRASH_LOOP_S = 12
SHUTDOWN_S = 1  # time for requests in flight

queue = redis.Redis(host="redis", socket_timeout=10, socket_connect_timeout=5)


def execute(statement, *arguments):
    """Run one statement in its own transaction, and return its first row, if any."""
    password = Path("/run/secrets/db_password").read_text().strip()
    connection = psycopg2.connect(
        host="db", user="shop", password=password, connect_timeout=5, tcp_user_timeout=10_000
    )
    with contextlib.closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(statement, arguments)
        return cursor.fetchone() if cursor.description else None


class Handler(BaseHTTPRequestHandler):
    """Serves the shop over keep-alive connections."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1  # one packet per response

    def do_GET(self):
        """Count the orders at `/`; other paths need no database."""
        if self.path != "/":
            self.respond(500 if DEFECT == "unhealthy" else 200)
            return
        try:
            orders, done = execute("select count(*), count(done) from orders")
        except psycopg2.Error as error:
            self.respond(503, error=str(error))
        else:
            self.respond(200, orders=orders, done=done)

    def do_PUT(self):
        """Store the order `/orders/KEY`, and queue it for the worker."""
        key = int(self.path.rpartition("/")[2])
        try:
            execute("insert into orders (id) values (%s) on conflict do nothing", key)
            queue.rpush("jobs", key)
        except (psycopg2.Error, redis.RedisError) as error:
            self.respond(503, error=str(error))
        else:
            self.respond(200)

    def respond(self, status, **fields):
        """Send a JSON response that names the task and its release."""
        body = json.dumps({"task": socket.gethostname(), "release": RELEASE, **fields})
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        """Log nothing: a hung engine does not read the container's output."""


def work():
    """Mark queued orders as done, and outlast outages of the database and the queue."""
    while True:
        try:
            if job := queue.blpop("jobs", 5):
                execute("update orders set done = now() where id = %s", int(job[1]))
        except (psycopg2.Error, redis.RedisError):
            time.sleep(1)


def main(role):
    """Run one role until SIGTERM."""
    if DEFECT == "crash":
        sys.exit("this release is broken")
    if role == "migrate":
        execute("create table if not exists orders (id int primary key, done timestamptz)")
        return
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    serve = work if role == "worker" else ThreadingHTTPServer(("", 8000), Handler).serve_forever
    threading.Thread(target=serve, daemon=True).start()
    if DEFECT == "crash_loop":
        sys.exit(0 if signal.sigtimedwait([signal.SIGTERM], CRASH_LOOP_S) else "out of luck")
    signal.sigwait([signal.SIGTERM])
    time.sleep(SHUTDOWN_S)


if __name__ == "__main__":
    main(sys.argv[1])
