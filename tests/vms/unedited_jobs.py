"""Runs a Compose server's systemd unit and cron jobs, unedited, before and after an import."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.vms.durability import CREATE, Durability
from tests.vms.root_filesystem import IMAGES_FILE, POSTGRES_FILE
from tests.vms.shared_steps import CUT_OFF, expect

FILES: Final = Path(__file__).with_name("unedited")
JOBS: Final = {"redeploy", "update", "backup", "snapshot"}
PACKAGES: Final = "docker.io docker-cli docker-compose docker-registry cron"
JOURNAL: Final = "/var/lib/docker/volumes/legacy_journal/_data"
# The host's tag stays where it was, so that only a pull gets the release.
PUBLISH: Final = """image=127.0.0.1:5000/writer:latest; old=$(docker images -q $image)
base=$(docker create dray-test/busybox:1 true)
docker commit -c 'ENV RELEASE=RELEASE_NUMBER' $base $image && docker rm $base
docker push -q $image
if [ "$old" ]; then docker tag $old $image; else docker rmi $image; fi"""
# cron runs only until each job has run once, so that the checks see a project at rest.
RUN_JOBS: Final = """cd /srv/legacy; : >results; : >jobs.log; systemctl start cron
timeout 300 sh -c 'until [ $(wc -l <results) -ge JOB_COUNT ]; do sleep 0.5; done' || true
systemctl stop cron; flock /run/legacy.lock true
cat jobs.log results"""


class UneditedJobs(Durability):
    """One server whose unit and jobs call `docker compose` and `docker`."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            "compose": self._set_up_server,
            "jobs-before": partial(self._run_everything, release=2),
            "import": self._import,
            "jobs-after": partial(self._run_everything, release=3),
            "reboot": self._reboot,
        }

    def _run(self, script: str, may_end_with: int = 0) -> str:
        return self._type(self._machines.all[0], script, may_end_with)

    def _set_up_server(self) -> None:
        self._out.say("a server with Docker Compose, a unit and cron jobs")
        self._run(
            "apt-get update -qq\n"
            f"apt-get install -qy --no-install-recommends {PACKAGES} >/dev/null\n"
            "systemctl disable --now cron\n"
            "mkdir -p /srv/legacy; echo secret >/srv/legacy/password\n"
            "sed -i '/^auth:/,/path:/d' /etc/docker/registry/config.yml\n"
            "systemctl restart docker-registry\n"
            f"docker load -qi {IMAGES_FILE}; docker load -qi {POSTGRES_FILE}"
        )
        for path in sorted(FILES.iterdir()):
            text = shlex.quote(path.read_text())
            self._machines.all[0].run(f"printf %s {text} >/srv/legacy/{path.name}")
        self._run(PUBLISH.replace("RELEASE_NUMBER", "1"))
        self._run(
            "cd /srv/legacy; chmod +x jobs.sh; cp crontab /etc/cron.d/legacy\n"
            "cp legacy.service /etc/systemd/system; systemctl enable --now legacy"
        )
        self._query("legacy", CREATE)

    def _run_jobs(self) -> dict[str, str]:
        """Let cron run each job, and return their exit codes."""
        self._run(RUN_JOBS.replace("JOB_COUNT", str(len(JOBS))))
        results = self._machines.all[0].run("cat /srv/legacy/results").stdout
        return dict(line.split() for line in results.splitlines())

    def _run_everything(self, release: int) -> None:
        self._out.say("systemd restarts the unit, and cron runs each job")
        rows = self._commit("legacy")
        self._run("systemctl restart legacy || { journalctl -qn 30 -u legacy; exit 1; }")
        self._run(PUBLISH.replace("RELEASE_NUMBER", str(release)))
        expect(self._run_jobs() == dict.fromkeys(JOBS, "0"), "a job has failed")
        self._check(rows, release)

    def _check(self, rows: set[str], release: int) -> None:
        expect(rows <= self._read_rows("legacy"), "commits are lost")
        self._run(f"test ! -e {JOURNAL}/second-writer; docker ps --format '{{{{.Names}}}}'")
        writers = self._run("docker ps -qf volume=legacy_data -f volume=legacy_journal").split()
        expect(len(writers) == 2, "each volume must have one container")
        self._run(f"docker exec writer env | grep -x RELEASE={release}")

    def _import(self) -> None:
        self._out.say("dray takes the project over")
        rows = self._commit("legacy")
        self._outside(f"dray init --yes root@{self._machines.all[0].address}")
        self._outside("dray import compose legacy --yes")
        self._run("rm -rf ~/.config/dray")  # the jobs have only the login that the import has left
        self._check(rows, release=2)

    def _reboot(self) -> None:
        self._out.say("the server reboots, which stops and starts the unit")
        server, rows = self._machines.all[0], self._commit("legacy")
        boot_id = server.boot_id()
        self._run("systemctl reboot", CUT_OFF)
        server.wait_until_up(boot_id)
        self._run(
            "systemctl start legacy; journalctl -qb -u legacy"
        )  # it waits for the boot's start
        self._expect_whole()
        self._check(rows, release=3)
