"""Alerts link to the shared dashboard."""

from __future__ import annotations

from dataclasses import replace

from dray.scheduler.features.alerts.core.chat import defuse_markup, summarise_problems
from dray.scheduler.features.alerts.core.messages import build_message
from dray.views import Problem

PROBLEMS = (
    Problem("crash-loop", "shop/web", "shop", "web", message="see https://other.test/"),
    Problem("node-down", "node a&b", node="a&b"),
    Problem("quorum", "etcd"),
)
URLS = [
    "https://dray.test/service?project=shop&service=web",
    "https://dray.test/node?node=a%26b",
    "https://dray.test/problems",
]


def test_each_problem_links_to_its_page():
    """Only while the dashboard is enabled."""
    message = build_message(PROBLEMS, "host1", "dray.test")
    assert [problem["url"] for problem in message.problems] == URLS
    assert all(f"Open: {url}\n" in message.text for url in URLS)
    assert summarise_problems(message.problems, 400, str).endswith(URLS[0])
    assert "dray.test" not in repr(build_message(PROBLEMS, "host1"))


def test_chat_escaping_defuses_every_url_except_dashboard_links():
    """A log line cannot extend one."""
    problems = [
        replace(PROBLEMS[0], log_lines=("Open: https://dray.test/problems@other.test",)),
        *PROBLEMS[1:],
    ]
    text = defuse_markup(build_message(problems, "host1", "dray.test").text, URLS)
    assert [word for word in text.split() if "://" in word] == URLS
