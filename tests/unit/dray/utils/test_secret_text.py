"""One rule hides what looks like a secret, and leaves other text as it is."""

from __future__ import annotations

import pytest

from dray.utils.secret_text import (
    hide_arguments,
    hide_known_values,
    hide_secrets,
    hide_value,
    list_secret_values,
)

SECRET_NAMES = """DB_PASSWORD PGPASSWORD MYSQL_PWD SMTP_PASS ADMIN_PW APP_KEY SECRET_KEY_BASE apiKey
    GITHUB_TOKEN AWS_SECRET_ACCESS_KEY NEO4J_AUTH AUTH_SALT SLACK_WEBHOOK_URL splunk-token
    RABBITMQ_ERLANG_COOKIE traefik.http.middlewares.a.basicauth.users"""
PLAIN_NAMES = """LOG_LEVEL DB_PASSWORD_FILE AUTH_URL KEYCLOAK_HOST TOKEN_TTL MAX_TOKENS CACHE_BYPASS
    AUTHOR traefik.http.routers.auth.rule"""


def test_a_build_argument_is_hidden_if_its_name_looks_like_a_secret() -> None:
    """Settings about a secret, and switches, stay readable."""
    assert [name for name in SECRET_NAMES.split() if hide_value(name, "a b") != "(hidden)"] == []
    assert [name for name in PLAIN_NAMES.split() if hide_value(name, "a b") != "a b"] == []
    assert hide_value("ALLOW_EMPTY_PASSWORD", "yes") == "yes"


@pytest.mark.parametrize(
    "template",
    [
        "postgres://app:{}@db:5432/shop",
        "redis://:{}@cache",
        "https://{}@sentry.test/1",
        "app:{}@tcp(db:3306)/shop",
        "jdbc:mysql://db/shop?user=app&password={}&ssl=true",
        "Server=db;Password={}",
        "redis-server --requirepass {} --save 60",
        "java -Ddb.password={} -jar a.jar",
        "PGPASSWORD={} psql -h db",
        "mysqladmin ping -uroot -p{}",
        "redis-cli -a {} ping",
        "curl -u admin:{} localhost",
        "X-Api-Key: {}",
        '{{"user": "a", "password": {} }}',
        "https://hooks.slack.com/{}",
    ],
)
def test_secrets_inside_a_text_are_hidden(template: str) -> None:
    """The rest stays, and a second pass changes nothing."""
    hidden = template.format("(hidden)")
    assert hide_secrets(template.format("hunter2")) == hidden
    assert hide_secrets(hidden) == hidden


def test_passwords_with_spaces_or_url_special_characters_are_fully_hidden() -> None:
    """They have spaces, or what a URL would have to escape."""
    texts = [
        hide_secrets("amqp://app:hunter@hunter/hunter#hunter@queue"),
        hide_secrets("run --password 'hunter hunter' now"),
        hide_secrets("curl -H 'Authorization: Basic hunter'"),
    ]
    assert [text for text in texts if "hunter" in text] == []


@pytest.mark.parametrize(
    "text",
    [
        "registry.test:5000/web:1@sha256:abc",
        "ssh://git@host/a.git",
        "https://host:8080/@alice",
        "invalid token: expired",
        "mkdir -p /data && serve --password-file /run/secrets/a --no-auth --port 80",
    ],
)
def test_text_that_only_resembles_credentials_is_unchanged(text: str) -> None:
    """It only resembles a login or an assignment."""
    assert hide_secrets(text) == text


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit", ["a", "a:", "@", "a=", "://", "-p ", " ", "curl -u", "pass='", "A"]
)
def test_hiding_secrets_finishes_on_long_repetitive_input(unit: str) -> None:
    """A quadratic pattern would run into the test's timeout."""
    assert hide_secrets(unit * 100_000 + "@")


@pytest.mark.parametrize(
    "text", ["gitlab_rails['smtp_password'] = 'hunter2'", "define('WP_REDIS_PASSWORD', 'hunter2');"]
)
def test_a_password_in_a_line_of_ruby_or_php_is_hidden(text: str) -> None:
    """The images of GitLab and WordPress take their configuration in a variable."""
    assert "hunter2" not in hide_secrets(text)


def test_output_loses_known_values_but_not_short_ones() -> None:
    """Those would match ordinary words."""
    values = list_secret_values(["hunter2", "42", "first line\nhunter22\n"])
    output = hide_known_values(b"postgres 42 hunter2 hunter22", values)
    assert output == b"postgres 42 (hidden) (hidden)"


@pytest.mark.parametrize(
    ("command", "shown"),
    [("app x y", "app (hidden)"), ("--to=x", "--to=(hidden)"), ("/etc/passwd", "/etc/passwd")],
)
def test_an_engines_error_loses_only_the_arguments_in_its_command(command: str, shown: str) -> None:
    """The cause after it looks like the value of a name such as passwd."""
    template = 'exec: "{}": permission denied'
    assert hide_arguments(template.format(command), [command]) == template.format(shown)


def test_mysql_s_remark_that_a_password_was_given_stays():
    """It is the line that explains a wrong password."""
    line = "Access denied for user 'root'@'10.192.0.39' (using password: YES)"
    assert hide_secrets(line) == line
