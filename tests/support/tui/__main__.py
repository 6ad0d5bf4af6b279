"""Draws the pictures of docs/guides/dashboard.md: `python -m tests.support.tui`."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Final

from dray.cli.dashboard.cluster_watch import follow_cluster
from dray.cli.tui.app import ClusterApp
from dray.cli.tui.core.input_handling import Session
from dray.clock import ManualClock
from tests.support.tui.fake_cluster import NOW_S, FakeClient, shop

FOLDER: Final = Path(__file__).parents[3] / "docs" / "pictures"
SIZE: Final = (100, 26)
WAIT_S: Final = 0.3  # until all that a page asks for is there
PICTURES: Final = {
    "projects": "down",
    "services": "2 down down",
    "tasks": "down enter down down down enter down down",
    "logs": "down enter down down down l",
    "graphs": "down u i 2 4 h enter",
    "explain": "down enter down down down e",
    "history": "down enter down down down h",
    "revert": "down enter down down down h down V",
    "secrets": "down colon s e c r e t s enter",
    "problems": "b",
    "nodes": "4",
    "events": "5",
    "jobs": "6",
    "use": "7",
    "images": "8",
    "volumes": "9",
    "routes": "0",
    "help": "question_mark",
}
"""The keys that lead to each picture."""
_FONT: Final = re.compile(r"@font-face \{.*?\}\s*", re.DOTALL)  # would be fetched from elsewhere


async def draw(name: str, keys: str) -> None:
    """Press keys, and write what is shown then."""
    session, client = Session(), FakeClient(shop())
    news = asyncio.create_task(follow_cluster(session.cluster, client))  # type: ignore[arg-type]
    app = ClusterApp(session, client, clock=ManualClock(unix_s=NOW_S))  # type: ignore[arg-type]
    async with app.run_test(size=SIZE) as pilot:
        await pilot.pause(WAIT_S)
        use = dict(session.usage_by_key)
        for turn in range(60):
            share = 0.6 + (turn * 7919 % 40) / 100  # looks like work, and is the same every time
            session.usage_by_key = {
                key: (int(cpu * share), memory) for key, (cpu, memory) in use.items()
            }
            session.record_usage_sample()
        session.usage_by_key = use
        for key in keys.split():
            await pilot.press(key)
            await pilot.pause(0.05)
        await pilot.pause(WAIT_S)
        picture = _FONT.sub("", app.export_screenshot(title="dray ui", simplify=True))
    news.cancel()
    await asyncio.wait([news])
    picture = picture.replace("Fira Code, monospace", "monospace").replace("Fira Code", "monospace")
    lines = (line.rstrip() for line in picture.splitlines())
    await asyncio.to_thread((FOLDER / f"{name}.svg").write_text, "\n".join(lines) + "\n")


def main() -> None:
    """Draw all of them."""
    FOLDER.mkdir(exist_ok=True)
    for name, keys in PICTURES.items():
        asyncio.run(draw(name, keys))


if __name__ == "__main__":
    main()
