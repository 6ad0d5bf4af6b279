"""Moves money between accounts for ever, in a container: `bank.py postgres|sqlite [check]`.

Every transaction also counts itself in both accounts and adds a ledger row. A copy is sound if the
balances sum to 0 and the counts match the ledger.
"""

from __future__ import annotations

import importlib
import random
import sqlite3
import sys
import time
from pathlib import Path
from typing import Any, Final

ACCOUNTS: Final = 100_000
THINK_TIME_S: Final = 0.004  # leaves two cores enough time for the backups themselves
CHECK: Final = (
    "SELECT 'sound=' || CASE WHEN sum(balance) = 0 AND sum(moves) = 2 * (SELECT count(*) FROM"
    " ledger) THEN sum(moves) / 2 ELSE -1 END FROM accounts"
)
SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS ledger (amount int, note text)",
    "CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance int, moves int, note text)",
    f"WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < {ACCOUNTS})"  # noqa: S608
    f" INSERT INTO accounts SELECT i, 0, 0, '{'x' * 300}' FROM n WHERE true ON CONFLICT DO NOTHING",
)


def connect(kind: str) -> Any:
    """Open the database."""
    if kind == "sqlite":
        connection = sqlite3.connect("/data/bank.db")
        connection.execute("PRAGMA journal_mode=WAL")
        return connection
    password = Path("/run/secrets/db_password").read_text()
    return importlib.import_module("psycopg2").connect(host="pg", user="shop", password=password)


def main(kind: str, action: str = "write") -> None:
    """Print the check's result, or write; /tmp/commits has the count of this process."""
    connection = connect(kind)
    cursor = connection.cursor()
    if action == "check":
        cursor.execute(CHECK)
        print(cursor.fetchone()[0])
        return
    for statement in SCHEMA:
        cursor.execute(statement)
    connection.commit()
    rng = random.Random(1)
    for number in range(1, sys.maxsize):
        amount = rng.randint(1, 100)
        for change in (amount, -amount):
            cursor.execute(
                f"UPDATE accounts SET balance = balance + {change}, moves = moves + 1"  # noqa: S608
                f" WHERE id = {rng.randrange(ACCOUNTS)}"
            )
        cursor.execute(f"INSERT INTO ledger VALUES ({amount}, '')")  # noqa: S608
        connection.commit()
        time.sleep(THINK_TIME_S)
        if number % 20 == 0:
            Path("/tmp/count").write_text(str(number))  # noqa: S108
            Path("/tmp/count").replace("/tmp/commits")  # noqa: S108


if __name__ == "__main__":
    main(*sys.argv[1:])
