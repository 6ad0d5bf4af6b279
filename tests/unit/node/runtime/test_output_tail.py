"""Output of failed programs becomes one short line of printable text."""

from __future__ import annotations

import pytest

from dray.node.runtime.core.exits import (
    OUTPUT_LENGTH_MAX,
    describe_check_failure,
    format_log_tail,
    format_output_tail,
)


@pytest.mark.parametrize(
    ("said", "words"),
    [
        (b"", ""),
        (b"\n \x00\x07\n", ""),
        (b"starting\r\n  no such\ttable \n\n", "no such table"),
        (b"Error: no table\n    at fail (app.js:1)\n\nNode.js v22\n", "Error: no table"),
        (b"\x1b[1;31mError\x1b[0m: \x1b]0;title\x07no \x1b(Btable", "Error: no table"),
        (b"\xff\xfe broken", "\ufffd\ufffd broken"),
        ("a lone \ud800 and \u202ebackwards", "a lone and backwards"),
        ("Größe: 10 €, 名前".encode(), "Größe: 10 €, 名前"),
    ],
)
def test_output_becomes_one_line_of_text(said: str | bytes, words: str) -> None:
    """Nothing of it moves a cursor, and all of it can be encoded."""
    assert format_output_tail(said) == words
    assert format_output_tail(said).encode().decode().isprintable()


@pytest.mark.parametrize(
    ("before", "cause", "after"),
    [
        ("", "FATAL ERROR: out of memory", "17: 0x7fe5 Compile(ClearExceptionFlag)\n" * 25),
        ("", "java.io.IOException: full", "\tat ErrorHandler.run(A.java:1)\n" * 40),
        ("", "0 [ERROR] mariadbd: unknown variable 'x=8'", "0 [ERROR] Aborting\n"),
        ("", "ERROR (main) no database", "ERROR (main) For more details run it again\n"),
        (
            "Caused by:\n",
            "Mysql2::Error::ConnectionError: Access denied for user 'root'@'localhost'",
            "/gems/activerecord/errors.rb:40:in `new'\n" * 18
            + "Tasks: TOP => db:migrate\n(See full trace by running task with --trace)\n",
        ),
        (
            'Traceback (most recent call last):\n  File "a.py", line 37, in load\n    raise\n',
            "ImportError: LocalExecuter doesn't look like a module path",
            "[2027-01-05T04:06:36] {cli_parser.py:68} ERROR - Ensure all dependencies are met\n",
        ),
    ],
    ids=["node", "java", "mariadb", "keycloak", "redmine", "airflow"],
)
def test_a_log_is_reduced_to_the_cause_among_its_last_messages(before, cause, after) -> None:
    """Neither a stack nor a closing line hides it."""
    assert format_log_tail(f"{before}{cause}\n{after}") == cause


def test_a_log_without_a_recent_error_shows_its_last_lines() -> None:
    """Any one of them would be a guess."""
    log = '\n  File "a.py", line 1\nKeyError: old\n' + "GET /\n" * 3 + "no level verbose\nbye\n"
    assert format_log_tail(log) == "GET / | no level verbose | bye"


def test_the_end_of_long_output_is_kept() -> None:
    """There stands what went wrong."""
    words = format_output_tail("x" * 100_000 + " no table")
    assert len(words) == OUTPUT_LENGTH_MAX
    assert words.startswith("…x")
    assert words.endswith("x no table")


def test_an_engine_health_message_keeps_its_beginning() -> None:
    """It says first what was wrong, and then what the check wrote until then."""
    why = describe_check_failure(-1, "Health check exceeded timeout (3s): " + "x" * 4_096)
    assert why.startswith("Health check exceeded timeout (3s): xxx")
    assert len(why) == OUTPUT_LENGTH_MAX
    missing = 'OCI runtime exec failed: exec: "wget": executable file not found in $PATH'
    assert describe_check_failure(-1, f"{missing}: unknown") == missing


def test_a_failed_health_check_without_output_is_described_by_its_exit_code() -> None:
    """That is all that is known."""
    assert describe_check_failure(1, "\n") == "exit code 1"


def test_a_python_traceback_is_reduced_to_its_exception() -> None:
    """Frames do not fit a table cell; they are in `dray logs`."""
    output = (
        "starting\nTraceback (most recent call last):\n"
        '  File "/app/main.py", line 9, in <module>\n    main()\n'
        '  File "/app/db.py", line 3, in main\n    connect()\n    ^^^^^^^^^\n'
        "OperationalError: connection refused\n\tIs the server running?\n"
    )
    assert (
        format_output_tail(output) == "OperationalError: connection refused Is the server running?"
    )
