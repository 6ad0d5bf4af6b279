"""A shop that keeps its connections, and opens them again after an error."""

import functools
import os
from pathlib import Path

import flask
import psycopg2
import redis

UPLOADS = Path("/data")
app, cache = flask.Flask("shop"), redis.Redis("cache")


@functools.cache
def connect():
    """Return this worker's connection to the database."""
    connection = psycopg2.connect(host="db", user="postgres")
    connection.autocommit = True
    return connection


def query(text, *values):
    """Run a statement, and return its rows."""
    if connect().closed:
        connect.cache_clear()
    with connect().cursor() as cursor:
        cursor.execute(text, values)
        return cursor.fetchall() if cursor.description else []


@app.get("/setup")
def set_up():
    """Create the table."""
    query("create table if not exists orders (id text primary key)")
    return "ok"


@app.get("/page")
def show_page():
    """Make 20 queries and 5 cache reads."""
    rows = [query("select id from orders where id = %s", str(number)) for number in range(20)]
    return str(rows + [cache.get(number) for number in range(5)])


@app.get("/order/<order_id>")
def place_order(order_id):
    """Store an upload, and then commit the row that refers to it."""
    cache.incr("orders")
    with (UPLOADS / order_id).open("wb", buffering=0) as upload:
        upload.write(order_id.encode())
        os.fsync(upload.fileno())
    query("insert into orders values (%s)", order_id)
    return "ok"


@app.get("/orders")
def list_orders():
    """Return the ids of all rows, and of all complete uploads."""
    return {
        "rows": [row[0] for row in query("select id from orders")],
        "uploads": [path.name for path in UPLOADS.iterdir() if path.stat().st_size],
    }
