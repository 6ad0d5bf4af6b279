"""A cluster of an earlier release goes on under this one, with both side by side meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from dray.cli.base.exit_status import ExitCode
from tests.compatibility.mixed_cluster import MixedCluster, list_running, unpack
from tests.compatibility.sample_project import SHOP
from tests.compatibility.upgraded_site import deploy_site
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

FORMAT_1: Final = "3e6b784"
FORMAT_1_LATER: Final = "6a298c4b"  # the same format, with more kinds of records
REPLACING: Final = "85678aa7"  # the last release that gave each attempt a new container
WITHOUT_FILES: Final = "df158fcf"  # the last release whose revisions named no contents

LISTINGS: Final = (
    ("ls",),
    ("ps",),
    ("ps", "-p", "shop", "web"),
    ("node", "ls"),
    ("events",),
    ("status",),
    ("history", "-p", "shop", "web"),
    ("explain", "-p", "shop", "web"),
)


def _shape(value: Any) -> Any:
    """Return the names and kinds of what a listing says, without its content."""
    if isinstance(value, dict):
        return {name: _shape(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_shape(value[0])] if value else []
    return type(value).__name__ if value is not None else None


def _lost(then: Any, now: Any, at: str) -> Iterator[str]:
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            if name in now:
                yield from _lost(value, now[name], f"{at}.{name}")
            else:
                yield f"{at}.{name}"
    elif isinstance(then, list) and isinstance(now, list):
        for one, other in zip(then, now, strict=False):
            yield from _lost(one, other, f"{at}[]")
    elif then is not None and now is not None and then != now:
        yield f"{at}: {then} became {now}"


@pytest.mark.timeout(600)
def test_a_format_1_cluster_upgrades_without_restarts(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """Scheduler, then nodes are replaced: nothing restarts, and both releases serve both."""
    # The network of format 1 needs tools of its time: it never becomes ready with iproute2 6.4.
    lab = lab_factory(2, releases=("bookworm", "bookworm"))
    first, second = lab.hosts
    programs = unpack(FORMAT_1, tmp_path / "programs")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, programs)
        try:
            cluster.init(first)
            cluster.start_scheduler(first)
            cluster.start_node(first)
            cluster.start_node(second)
            cluster.wait_ready(2)
            cluster.up(SHOP, "--timeout", "90s", limit_s=120)
            before = list_running(lab)
            assert len(before) == 6
            listings = {words: cluster.json(*words) for words in LISTINGS}

            cluster.schedulers[1].kill()
            cluster.programs = {}
            cluster.start_scheduler(first)
            cluster.wait_ready(2)
            for words, listing in listings.items():
                lost = list(_lost(_shape(listing), _shape(cluster.json(*words)), " ".join(words)))
                assert not lost, f"names that programs may read are gone: {lost}"
            assert list_running(lab) == before

            for host in (first, second):
                cluster.nodes[host.index].kill()
                cluster.start_node(host)
                cluster.wait_ready(2)
                cluster.wait(
                    lambda: cluster.json("explain", "-p", "shop", "web")["is_converged"],
                    "the restarted node has confirmed the published port",
                )
                assert list_running(lab) == before, f"after the upgrade of {host.name}"

            cluster.programs = cluster.earlier  # a laptop that was not upgraded
            assert "revision 2" not in cluster.up(SHOP, "--timeout", "60s")
            assert list_running(lab) == before
            cluster.dray("scale", "shop/web=4", "--timeout", "60s")
            assert len(list_running(lab).keys() - before.keys()) == 1
            cluster.programs = {}
            cluster.dray("down", "-p", "shop", "--timeout", "60s")
            assert not list_running(lab)
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()


@pytest.mark.timeout(300)
def test_a_later_format_1_cluster_upgrades_without_replacing_containers(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """Neither the upgrade nor the next `dray up` replaces a container, whatever it mounts."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    programs = unpack(FORMAT_1_LATER, tmp_path / "programs", ())
    file = tmp_path / "shop" / "compose.yaml"
    file.parent.mkdir()
    (tmp_path / "app.conf").write_text("port=1")
    file.write_text(SHOP.replace('"kept:/data"', '"kept:/data", "../app.conf:/app.conf:ro"'))
    up = ("up", "-f", str(file), "--timeout", "80s")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "dray.cli")
        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            cluster.dray(*up)
            before = list_running(lab)
            assert len(before) == 5

            cluster.programs = {}
            for daemons, start in (
                (cluster.schedulers, cluster.start_scheduler),
                (cluster.nodes, cluster.start_node),
            ):
                daemons[1].kill()
                start(host)
                cluster.wait_ready(1)
                assert cluster.dray(*up).count("unchanged") == 4
                assert list_running(lab) == before
            cluster.programs = cluster.earlier  # a laptop that was not upgraded
            assert cluster.dray(*up).count("unchanged") == 4
            assert list_running(lab) == before
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_rollback_adopts_a_container_that_has_started_several_times(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """The earlier release finds a task's container by a number, which it takes for the attempt."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    compose = "name: shop\nservices:\n" + "".join(
        f"  {name}: {{image: 'dray-test/web:1', restart: always, stop_grace_period: 1s}}\n"
        for name in ("web", "idle")
    )
    with EtcdCluster(1, tmp_path / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, unpack(REPLACING, tmp_path / "programs", ()), "dray.cli")

        def switch(programs):
            before, cluster.programs = list_running(lab), programs
            for daemons, start in (
                (cluster.schedulers, cluster.start_scheduler),
                (cluster.nodes, cluster.start_node),
            ):
                daemons[1].kill()
                start(host)
                cluster.wait_ready(1)
                cluster.wait(lambda: cluster.json("explain", "shop/web")["is_converged"], "it runs")
            assert list_running(lab) == before

        def crash():
            """Kill web, and return whether the same container starts again."""
            (web,) = (each for each in host.containers() if "web" in each.name)
            before = list_running(lab)
            web.kill()
            cluster.wait(lambda: list_running(lab).items() - before.items(), "it starts again")
            return web.id in list_running(lab)

        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            cluster.up(compose)
            switch({})
            assert crash()
            cluster.dray("restart", "--in-place", "shop/web")
            assert crash()
            cluster.dray("stop", "shop/idle")
            switch(cluster.earlier)
            assert not crash()
            cluster.dray("start", "shop/idle")
            switch({})
            assert crash()
            assert len(list_running(lab)) == 2
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()


@pytest.mark.slow
def test_an_upgrade_keeps_the_earlier_file_of_a_rolled_back_service(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """That release has named no files in revisions; only its project's record has that content."""
    with deploy_site(WITHOUT_FILES, lab_factory, tmp_path) as site:
        cluster = site.cluster
        (site.checkout / "proxy.conf").write_text("typo")
        assert site.try_up()[0] == ExitCode.ROLLED_BACK
        site.upgrade()
        (proxy,) = (each for each in cluster.lab.host(1).containers() if "proxy" in each.name)
        killed = list_running(cluster.lab)
        proxy.kill()
        cluster.wait(lambda: list_running(cluster.lab).items() - killed.items(), "it starts again")
        before = list_running(cluster.lab)
        (site.checkout / "proxy.conf").write_text("good")
        site.check_up_replaces_nothing(before)
        assert cluster.dray("exec", "site/proxy", "cat", "/etc/proxy.conf") == "good"
