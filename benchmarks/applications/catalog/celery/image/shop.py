"""A shop keeps orders in SQLite, and sends invoices in the background."""

import functools
import os
import sqlite3
import time
import tomllib
from pathlib import Path

from celery import Celery
from flask import Flask, request
from redis import Redis

SETTINGS_TIMEOUT_S = 25
UPLOADS = Path("uploads")


def load_settings():
    """Wait for the settings file, and read it."""
    path, deadline = Path(os.environ["SETTINGS"]), time.monotonic() + SETTINGS_TIMEOUT_S
    while not path.exists() and time.monotonic() < deadline:
        time.sleep(1)
    return tomllib.loads(path.read_text())


settings = load_settings()
site = Flask(__name__)
redis = Redis.from_url(os.environ["REDIS_URL"])
app = Celery("shop", broker=os.environ["REDIS_URL"])
app.conf.beat_schedule = {"send": {"task": "shop.send_invoices", "schedule": 2}}


@functools.cache
def open_database():
    """Return the connection of this process, which stays open."""
    database = sqlite3.connect("app.db", isolation_level=None)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("CREATE TABLE IF NOT EXISTS orders (key TEXT PRIMARY KEY)")
    return database


@site.get("/")
def show_summary():
    """Count the orders and the invoices."""
    (orders,) = open_database().execute("SELECT count(*) FROM orders").fetchone()
    return {"title": settings["title"], "orders": orders, "invoices": redis.scard("sent")}


@site.put("/orders/<key>")
def place_order(key):
    """Store an order and its attachment."""
    (UPLOADS / key).write_bytes(request.get_data())
    open_database().execute("INSERT OR IGNORE INTO orders VALUES (?)", [key])
    return "placed"


@site.get("/orders")
def list_orders():
    """Return the attachment of each order."""
    paths = [UPLOADS / key for (key,) in open_database().execute("SELECT key FROM orders")]
    return {path.name: path.read_text() for path in paths if path.exists()}


@site.put("/invoices/<key>")
def request_invoice(key):
    """Queue a job for the worker."""
    write_invoice.delay(key)
    return "queued"


@site.get("/invoices/<key>")
def show_invoice(key):
    """Report whether an invoice was sent."""
    return "sent" if redis.sismember("sent", key) else "waiting"


@app.task
def write_invoice(key):
    """Put an invoice into the outbox."""
    redis.sadd("outbox", key)


@app.task
def send_invoices():
    """Empty the outbox. Beat schedules this task."""
    for key in redis.smembers("outbox"):
        redis.smove("outbox", "sent", key)
