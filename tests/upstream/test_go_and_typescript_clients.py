"""The manual's Go and TypeScript examples, built by its commands, against a real cluster."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess

import pytest

from tests.conventions.tree import TOP
from tests.e2e.secure_cluster import joined_cluster_on

LANGUAGES = ("go", "typescript")
COMPOSE = """name: NAME
services:
  web:
    image: dray-test/web:1
    entrypoint: [sh, /start.sh]
    volumes: [./start.sh:/start.sh:ro]
    stop_grace_period: 1s
    deploy:
      update_config: {monitor: 5s, failure_action: rollback}
"""
FAILING_JOB = """  job:
    image: dray-test/web:1
    entrypoint: [sh, -c, exit 3]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
"""
TIMEOUT_S = 120


def build_example(language, directory):
    """Follow the manual in a new directory; return the command that runs the example."""
    manual = (TOP / "docs/reference/client-library.md").read_text()
    script = re.search(rf"## {language}\n.*?```sh\n(.*?)```", manual, re.S | re.I)[1]
    directory.mkdir()
    environment = {**os.environ, "DRAY_SOURCE": str(TOP)}
    subprocess.run(["sh", "-ec", script], cwd=directory, env=environment, check=True)
    if language == "go":
        return [directory / "deploy"]
    return [shutil.which("node"), directory / "deploy.mjs"]


class Example:
    """An example program and the project that it deploys, which is named after its language."""

    def __init__(self, cluster, name, command):
        self.cluster, self.name, self.command = cluster, name, command
        self.directory = cluster.lab.directory / name
        self.directory.mkdir()
        self.log = cluster.lab.directory / f"{name}.log"

    def write(self, script, extra=""):
        """Write the project's files; the script's owner is not the default one."""
        (self.directory / "compose.yaml").write_text(COMPOSE.replace("NAME", self.name) + extra)
        (self.directory / "start.sh").write_text(script)
        os.chown(self.directory / "start.sh", 1000, 1000)

    @contextlib.contextmanager
    def start(self, **variables):
        """Run it during the block, with the admin's context."""
        lab = self.cluster.lab
        environment = {"XDG_CONFIG_HOME": str(lab.directory), **variables}
        with self.log.open("wb") as log:
            process = lab.hosts[-1].popen(
                self.command, stdout=log, stderr=log, cwd=self.directory, environment=environment
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait(TIMEOUT_S)

    def expect(self, process, text):
        """Wait until it has printed a text."""
        self.cluster.wait(
            lambda: text in self.log.read_text() or process.poll() is not None,
            text,
            deadline_s=TIMEOUT_S,
        )
        assert text in self.log.read_text()


def expect_failure(examples, *texts, **variables):
    """Run the examples side by side; each exits with 1 and prints the texts."""
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(example.start(**variables)) for example in examples]
        for example, process in zip(examples, processes, strict=True):
            status, output = process.wait(TIMEOUT_S), example.log.read_text()
            assert status == 1, output
            assert all(text in output for text in texts), output


def deploy_across_failover(cluster, examples):
    """Kill the context's first manager while the examples wait for their services."""
    first = cluster.lab.hosts[0]
    with contextlib.ExitStack() as stack:
        for example in examples:
            example.write(
                "echo hello; sleep 600",
                '    healthcheck: {test: "ls /ok", interval: 1s, start_period: 5m}\n',
            )
        processes = [stack.enter_context(example.start()) for example in examples]
        cluster.wait(
            lambda: len(cluster.json("ls")) == len(examples),
            "both are applied",
            deadline_s=TIMEOUT_S,
        )
        cluster.schedulers[first.index].kill()
        for example, process in zip(examples, processes, strict=True):
            assert "has converged" not in example.log.read_text()
            command = (
                "exec",
                f"{example.name}/web",
                "--",
                "sh",
                "-c",
                ">/ok; echo later >/proc/1/fd/1",
            )
            cluster.wait(
                lambda command=command: not cluster.try_dray(*command)[0],
                "it runs",
                deadline_s=TIMEOUT_S,
            )
            example.expect(process, f"{example.name} has converged\nweb | hello\n")
            cluster.dray(*command)
            example.expect(process, "web | later\nweb | later\n")


@pytest.mark.timeout(1800)
def test_the_examples_deploy_fail_over_and_report_failures(lab_factory, tmp_path):
    """The first manager stays down after the first deployment."""
    commands = {language: build_example(language, tmp_path / language) for language in LANGUAGES}
    with joined_cluster_on(lab_factory(2), managers=2) as cluster:
        examples = [Example(cluster, *item) for item in commands.items()]
        expect_failure(examples, 'there is no context "other"', DRAY_CONTEXT="other")
        expect_failure(examples, "DRAY_HOST is set", DRAY_HOST=cluster.all_api)
        expect_failure(examples, "DRAY_DEPLOY_KEY is set", DRAY_DEPLOY_KEY="")
        expect_failure(examples, "DRAY_CONTEXT is set, but empty", DRAY_CONTEXT="")
        deploy_across_failover(cluster, examples)
        for example in examples:
            cluster.dray("up", "-f", str(example.directory / "compose.yaml"))
            assert len(cluster.json("history", f"{example.name}/web")) == 1
            example.write("", "  app: {build: .}\n")
        expect_failure(examples, "project go\n", "compose.yaml:10:", "push the image to a registry")
        for example in examples:
            example.write("exit 1")
        expect_failure(examples, "rolled back: the new revision of")
        expect_failure(
            examples, "rolled back: the new revision of"
        )  # the same files again are no success
        for example in examples:
            example.write("sleep 600", FAILING_JOB)
        expect_failure(examples, "job has failed")
