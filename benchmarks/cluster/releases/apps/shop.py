"""A WSGI application whose environment chooses its start, its errors and its use of a database."""

import os
import random
import time

ENV = os.environ


def query(statement):
    """Run a statement in a new connection, and leave its transaction open."""
    import psycopg2

    connection = psycopg2.connect(
        host="db", user="shop", password=ENV["PASSWORD"], dbname="postgres"
    )
    connection.cursor().execute(statement)
    return connection


time.sleep(float(ENV.get("LOAD_S", "0")))
if "CRASH" in ENV:
    raise RuntimeError("a setting is missing")
if "MIGRATION" in ENV:
    query(ENV["MIGRATION"]).commit()
if "TRANSACTION" in ENV:
    IDLE_IN_TRANSACTION = query(ENV["TRANSACTION"])
WARM_AT_S = time.monotonic() + float(ENV.get("WARM_UP_S", "0"))


def application(_environ, start_response):
    """Respond with the release."""
    if "QUERY" in ENV:
        query(ENV["QUERY"]).close()
    time.sleep(float(ENV.get("WORK_S", "0")))
    fails = random.SystemRandom().random() * 100 < float(ENV.get("ERROR_PERCENT", "0"))
    start_response("500 Error" if fails or time.monotonic() < WARM_AT_S else "200 OK", [])
    return [f"release {ENV['RELEASE']}".encode()]
