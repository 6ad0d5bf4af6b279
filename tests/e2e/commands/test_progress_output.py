"""How much the commands of every day print into a log."""

import pytest

COMPOSE = """
name: brief
x-service: &service
  image: dray-test/web:1
  stop_grace_period: 1s
services:
  db:
    <<: *service
    volumes: [data:/data]
    healthcheck: {test: [CMD, "true"], interval: 1s}
  web:
    <<: *service
    depends_on: {db: {condition: service_healthy}}
  cache: *service
  worker:
    <<: *service
    command: [sleep, 1d]
volumes:
  data:
"""
SERVICES = ("db", "web", "cache", "worker")


@pytest.mark.timeout(300)
def test_a_healthy_command_prints_at_most_three_lines_for_each_service(cluster, tmp_path):
    """None of them has advice or a replica count, and the last one says how it has ended."""
    file = tmp_path / "compose.yaml"
    file.write_text(COMPOSE)
    endings = {"up": "done", "restart": "done", "stop": "stopped", "start": "done"}
    for command, ending in endings.items():
        status, out, err = cluster.try_dray(command, "-f", str(file))
        assert status == 0, out + err
        for name in SERVICES:
            prefixes = (f"{name}: ", f"brief/{name} ")
            lines = [line for line in (out + err).splitlines() if line.startswith(prefixes)]
            assert len(lines) <= 3, lines
            assert lines[-1].startswith(f"{name}: {ending}"), lines
            assert "`dray " not in "".join(lines)
        assert len((out + err).splitlines()) <= 3 * len(SERVICES), out + err
        assert "deploy.replicas" not in out
        assert "stopped first" not in err
