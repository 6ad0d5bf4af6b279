"""A team pushes to a real Gitea, and a visitor asks its Python and PostgreSQL shop throughout."""

from __future__ import annotations

import contextlib
import json
import re
import sys
import time

import pytest

from benchmarks.cluster.clustered.cluster import Cluster
from benchmarks.soak import images
from tests.e2e.cluster import Failed
from tests.e2e.hosts import machines
from tests.lab import Lab
from tests.lab.gitea import run_gitea
from tests.lab.wait import wait_for
from tests.support.servers.git import GitRemote

DEADLINE_S = 180
DISTURBED_S = 10  # a request that was under way to a node is lost with its power
COMPOSE = """
services:
  web:
    build: app
    init: true
    deploy: {replicas: 2}
    depends_on: {migrate: {condition: service_completed_successfully}}
    healthcheck: {test: [CMD, wget, -qO-, "127.0.0.1:8000"], interval: 3s, start_period: 20s}
    x-dray: {ingress: [{host: "${SITE}", port: 8000}]}
  migrate:
    build: app
    command: [python3, /shop.py, migrate]
    depends_on: {db: {condition: service_healthy}}
    deploy: {placement: {constraints: [node.hostname == host3]}}
  db:
    build: db  # a preview uses no image that only the nodes have
    secrets: [db_password]
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, shop], interval: 3s, start_period: 90s}
    deploy: {placement: {constraints: [node.hostname == host3]}}
volumes: {data: {}}
secrets: {db_password: {environment: PASSWORD}}
"""
DOCKERFILE = """
FROM dray-test/shop-app:1
COPY shop.py release /
RUN {step}
CMD ["python3", "/shop.py"]
"""
# A release reads the column that its migration adds, so it fails if it runs before that.
SHOP = """
import contextlib, http.server, sys, psycopg2
RELEASE = open("/release").read()

def query(sql):
    with contextlib.closing(psycopg2.connect("host=db user=shop password=word")) as db, db:
        cursor = db.cursor()
        cursor.execute(sql)
        return cursor.fetchone()[0]

class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        text = query(f"select {RELEASE} from shop")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())

if sys.argv[1:]:
    query(f'''create table if not exists shop as select 1 as id; alter table shop
        add if not exists {RELEASE} text default '{RELEASE}'; select 1''')
elif RELEASE == "crashing":
    sys.exit("output-of-the-program")
else:
    http.server.ThreadingHTTPServer(("", 8000), Page).serve_forever()
"""
VISITOR = """
import http.client, socket, ssl, sys, threading, time
context = ssl.create_default_context(cafile=sys.argv[2])

def visit(began_s):
    try:
        client = http.client.HTTPConnection("shop.test")
        plain = socket.create_connection((sys.argv[1], 443), 30)
        client.sock = context.wrap_socket(plain, server_hostname="shop.test")
        client.request("GET", "/")
        result = client.getresponse().status
    except Exception as error:
        result = type(error).__name__
    sys.stdout.write(f"{began_s} {result}\\n")

while True:
    threading.Thread(target=visit, args=(time.time(),)).start()
    time.sleep(0.33)
"""


class Team(Cluster):
    """Three managers; the last has the data, and receives visitors and webhooks."""

    def __init__(self, made, gitea, directory):
        super().__init__(made, made.lab.directory)
        self.gitea, self.entry = gitea, self.lab.host(3)
        self.repository = GitRemote(directory / "shop")

    def push(self, release, step="true", branch="main"):
        """Push a release whose build runs a command; return its commit."""
        files = {"app/release": release, "app/Dockerfile": DOCKERFILE.format(step=step)}
        commit = self.repository.commit(files)
        self.gitea.push(self.repository.directory, f"HEAD:refs/heads/{branch}")
        return commit

    def add_sync(self):
        """Follow the guide. The interval is so long that only webhooks start a deployment."""
        files = {"compose.yaml": COMPOSE, "app/shop.py": SHOP}
        files["db/Dockerfile"] = "FROM dray-test/postgres:1\nENV PGDATA=/data/pg\n"
        files[".env"] = "SITE=shop.test\nPASSWORD=word\n"
        files["preview.env"] = "SITE=${DRAY_PREVIEW}.preview.test\nPASSWORD=word\n"
        self.repository.commit(files)
        commit, token = self.push("first"), self.logs / "token"
        token.write_text(self.gitea.create_token("write:repository"))
        self.dray("ingress", "enable", "--image", images.CADDY)
        printed = self.dray(
            *("sync", "add", self.gitea.url, "--git-ca", str(self.gitea.authority), "--webhook"),
            *("--password-file", str(token), "--interval", "1h"),
        )
        hook = dict(re.findall(r"^webhook (URL|secret): (\S+)$", printed, re.MULTILINE))
        self.gitea.trusted.write_text(self.dray("ingress", "root-cert"))
        config = {"url": hook["URL"], "secret": hook["secret"], "content_type": "json"}
        body = {"type": "gitea", "active": True, "events": ["push", "delete"], "config": config}
        self.gitea.call("POST", "hooks", body)
        self.dray(
            "sync", "set", "shop", "--previews", "feature/*", "--preview-env-file", "preview.env"
        )
        self.wait_for_status(commit, "success")

    def wait(self, condition, what):
        """Return the first true result; commands fail while a leader is elected."""
        began_s = time.monotonic()
        result = wait_for(condition, what, deadline_s=DEADLINE_S, poll_s=1, ignore=(Failed,))
        print(f"{what}: {time.monotonic() - began_s:.0f} s")
        return result

    def wait_for_status(self, commit, state):
        """Return a commit's newest status, which may only have been pending before."""

        def find():
            statuses = self.gitea.list_statuses(commit)
            assert {status["status"] for status in statuses} <= {"pending", state}, statuses
            return statuses[-1] if statuses and statuses[-1]["status"] == state else None

        return self.wait(find, f"{commit[:8]} is {state}")

    def read_page(self, host="shop.test"):
        """Return a page, or nothing."""
        command = ["curl", "-sf", "--noproxy", "*", "--cacert", self.gitea.trusted, "-m", "20"]
        command += ["--resolve", f"{host}:443:{self.entry.address}", f"https://{host}/"]
        return self.lab.switch_exec(command, check=False).stdout

    def read(self, *arguments):
        """Return a command's JSON."""
        return json.loads(self.dray(*arguments, "--format", "json"))

    def find_victim(self, role, commit):
        """Return the leader or the building node, once a commit's build runs."""

        def find_build():
            build = self.read("sync", "ls", "shop")[0]["build"]
            return build if build and build["commit"] == commit and build["node"] else None

        node = self.wait(find_build, "the build begins")["node"]
        if role == "builder":
            return next(host for host in self.lab.hosts if host.name == node)
        address = self.read("status")["leader"]["address"].rpartition(":")[0]
        return next(host for host in self.lab.hosts if host.address == address)

    @contextlib.contextmanager
    def visit(self):
        """Yield a list that gets the start times of the failed requests, after the block."""
        path, failures = self.logs / "visits", []
        command = [sys.executable, "-uc", VISITOR, self.entry.address, self.gitea.trusted]
        with path.open("wb") as log:
            process = self.lab.switch_popen(command, stdout=log)
        try:
            yield failures
        finally:
            process.terminate()
            process.wait(30)
        visits = [line.split() for line in path.read_text().splitlines()]
        failures += [(float(began_s), result) for began_s, result in visits if result != "200"]
        print(f"{len(failures)} of {len(visits)} requests failed")
        assert len(visits) > 100


@contextlib.contextmanager
def start_team(directory):
    """Run the cluster and Gitea."""
    with Lab.up(3, images=()) as lab, machines(lab) as made:
        for host in lab.hosts:
            for archive in images.build_archives():
                host.load_images(archive)
        with run_gitea(lab, {"shop.test": lab.host(3).address}) as gitea:
            team = Team(made, gitea, directory)
            made.form(3, team.config)
            try:
                yield team
            except BaseException:
                for arguments in (("sync", "ls"), ("ps", "-p", "shop"), ("events",)):
                    with contextlib.suppress(Failed):
                        team.dray(*arguments)
                logs = [host.outside_path("/var/lib/dray/log") for host in lab.hosts]
                for log in [
                    path for place in (*logs, lab.directory) for path in place.glob("*.log")
                ]:
                    print(log, log.read_text(errors="replace")[-12_000:], sep="\n")
                raise


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("victim", ["nobody", "leader", "builder"])
def test_pushes_go_live_or_leave_the_site_up_and_a_branch_gets_a_preview(victim, tmp_path):
    """The victim loses power during the first build, and stays off."""
    with start_team(tmp_path) as team:
        team.add_sync()
        assert team.read_page() == "first"
        lost, lost_unix_s = None, 0.0
        with team.visit() as failures:
            commit = team.push("second", "true" if victim == "nobody" else "sleep 10")
            if victim != "nobody":
                team.wait_for_status(commit, "pending")
                lost = team.find_victim(victim, commit)
                assert lost.name != team.entry.name
                lost_unix_s = time.time()
                lost.power_off()
            assert team.wait_for_status(commit, "success")["target_url"] == "https://shop.test"
            assert team.read_page() == "second"

            status = team.wait_for_status(team.push("broken", "echo output-of; false"), "failure")
            assert "build" in status["description"]
            crashed = team.wait_for_status(team.push("crashing"), "failure")
            assert "output-of" not in status["description"] + crashed["description"]
            assert team.read_page() == "second"

            status = team.wait_for_status(team.push("login", branch="feature/login"), "success")
            host = status["target_url"].removeprefix("https://")
            assert host.endswith("login.preview.test")
            team.wait(lambda: team.read_page(host) == "login", "the preview serves")
            team.gitea.push(team.repository.directory, ":feature/login")
            team.wait(lambda: "login" not in team.dray("ls"), "the preview's project goes")
            assert not team.read_page(host)
            if lost:  # the removal waits for every node, which may have images
                team.dray("node", "rm", "--force", lost.name)
            team.wait(lambda: len(team.read("sync", "ls")) == 1, "the preview's sync goes")
            volumes = [volume.name for volume in team.entry.docker.volumes.list()]
            assert not [name for name in volumes if "login" in name]
            assert team.read_page() == "second"
        assert not [item for item in failures if abs(item[0] - lost_unix_s) > DISTURBED_S]
