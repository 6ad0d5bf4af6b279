"""Uses a case's software from a container on its network: `client.py CASE write|read|view`.

`write` prints the key and the time of each acknowledged write; a key is the time of its request.
`read` prints the stored keys. `view` fails unless the software reports all members as working, and
prints the primary's address, if there is one.
"""

from __future__ import annotations

import base64
import importlib
import json
import os
import random
import signal
import socket
import sys
import time
import urllib.request
from typing import Final

INTERVAL_S: Final = 0.3
RETRY_INTERVAL_S: Final = 0.7
CHECK_TIMEOUT_S: Final = 20
SLOTS: Final = (1, 2, 3)


def _fetch(address, body=None):
    data = body and json.dumps(body).encode()
    return json.load(urllib.request.urlopen(f"http://{address}", data))


class _Client:
    module = "json"
    timeout_s = 3

    def __init__(self):
        self.library = importlib.import_module(self.module)


class _Etcd(_Client):
    def connect(self):
        self.address = f"etcd{random.choice(SLOTS)}:2379/v3/kv"

    def write(self, key):
        _fetch(f"{self.address}/put", {"key": base64.b64encode(key.encode()).decode()})

    def read(self):
        rows = _fetch(f"{self.address}/range", {"key": "AA==", "range_end": "AA=="})["kvs"]
        return [base64.b64decode(row["key"]) for row in rows]

    def view(self):
        assert all(_fetch(f"etcd{slot}:2379/health")["health"] == "true" for slot in SLOTS)
        states = {n: _fetch(f"etcd{n}:2379/v3/maintenance/status", {"": 0}) for n in SLOTS}
        [leader] = {state["leader"] for state in states.values()}
        return next(f"etcd{n}" for n in SLOTS if states[n]["header"]["member_id"] == leader)


class _Patroni(_Client):
    module = "psycopg2"
    proxy, member, etcd = "haproxy:5000", "patroni1", "etcd"

    def connect(self):
        connection = self.library.connect(f"postgres://postgres:lab-only@{self.proxy}")
        connection.autocommit = True
        self.cursor = connection.cursor()
        self.cursor.execute("create table if not exists writes (key bigint)")

    def write(self, key):
        self.cursor.execute("insert into writes values (%s)", [key])

    def read(self):
        self.cursor.execute("select key from writes")
        return [key for (key,) in self.cursor]

    def view(self):
        self.cursor.execute("select sync_state from pg_stat_replication where state = 'streaming'")
        standbys = sorted(self.cursor)
        assert standbys == [("async",), ("sync",)], standbys
        roles = {row["role"]: row for row in _fetch(f"{self.member}:8008/cluster")["members"]}
        assert roles.keys() == {"leader", "sync_standby", "replica"}, roles
        assert all(_fetch(f"{self.etcd}{slot}:2379/health")["health"] == "true" for slot in SLOTS)
        return roles["leader"]["host"]


class _Example(_Patroni):
    proxy, member, etcd = "db:5432", "pg-1", "etcd-"


class _Sentinel(_Client):
    module = "redis"

    def connect(self):
        addresses = [(f"s{slot}", 26379) for slot in random.sample(SLOTS, 3)]
        self.sentinel = self.library.Sentinel(addresses, socket_timeout=1)
        self.redis = self.sentinel.master_for("main")

    def write(self, key):
        self.redis.set(key, "")

    def read(self):
        return self.redis.keys()

    def view(self):
        states = [sentinel.sentinel_master("main") for sentinel in self.sentinel.sentinels]
        views = {(s["ip"], s["flags"], s["num-slaves"], s["num-other-sentinels"]) for s in states}
        assert views == {(states[0]["ip"], "master", 2, 2)}, views
        info = self.redis.info("replication")
        assert [info.get(f"slave{n}", {}).get("state") for n in (0, 1)] == ["online"] * 2, info
        return states[0]["ip"]


class _RedisCluster(_Sentinel):
    def connect(self):
        self.redis = self.library.RedisCluster(f"r{random.choice(SLOTS)}", 6379)

    def read(self):
        return self.redis.keys(target_nodes="primaries")

    def view(self):
        for slot in SLOTS:
            info = self.library.Redis(f"r{slot}").cluster("info")
            assert (info["cluster_state"], info["cluster_slots_ok"]) == ("ok", "16384"), info


class _RabbitMQ(_Client):
    module = "pika"

    def connect(self):
        parameters = self.library.URLParameters("amqp://lab:lab-only@rabbit")
        self.channel = self.library.BlockingConnection(parameters).channel()
        self.channel.confirm_delivery()
        arguments = {"x-queue-type": "quorum"}
        self.queue = self.channel.queue_declare("writes", durable=True, arguments=arguments)

    def write(self, key):
        persistent = self.library.BasicProperties(delivery_mode=2)
        self.channel.basic_publish("", "writes", key, persistent, mandatory=True)

    def read(self):
        # Reading empties the queue, so earlier keys are kept in a file.
        self.write(end := str(time.monotonic_ns()))
        with open("/out/consumed", "ab+", buffering=0) as file:
            for method, _, body in self.channel.consume("writes"):
                file.write(body + b"\n")
                self.channel.basic_ack(method.delivery_tag)
                if body == end.encode():
                    break
            file.seek(0)
            return file.read().split()

    def view(self):
        # Only brokers of one cluster know each other's temporary queues.
        urls = [self.library.URLParameters(f"amqp://lab:lab-only@{n}.rabbit") for n in (1, 2)]
        one, other = (self.library.BlockingConnection(url).channel() for url in urls)
        name = one.queue_declare("", arguments={"x-expires": 10_000}).method.queue
        other.queue_declare(name, passive=True)


class _Kafka(_Client):
    module = "confluent_kafka"
    timeout_s = 5

    def connect(self):
        self.settings = {"bootstrap.servers": "kafka1,kafka2,kafka3", "log_level": 0}
        self.producer = self.library.Producer({**self.settings, "acks": "all"})

    def write(self, key):
        errors = []
        self.producer.produce("writes", key, on_delivery=lambda error, _: errors.append(error))
        self.producer.flush()
        assert errors == [None], errors

    def read(self):
        settings = {"group.id": "lab", "enable.partition.eof": True, "enable.auto.commit": False}
        consumer = self.library.Consumer({**self.settings, **settings, "fetch.wait.max.ms": 10})
        consumer.assign([self.library.TopicPartition("writes", 0, 0)])
        while not (message := consumer.poll()).error():
            yield message.value()
        assert message.error().name() == "_PARTITION_EOF", message.error()

    def view(self):
        partition = self.producer.list_topics("writes").topics["writes"].partitions[0]
        assert len(partition.isrs) == len(SLOTS), partition.isrs
        return f"kafka{partition.leader}"


CLIENTS: Final = {
    "etcd": _Etcd,
    "patroni": _Patroni,
    "example": _Example,
    "sentinel": _Sentinel,
    "redis-cluster": _RedisCluster,
    "rabbitmq": _RabbitMQ,
    "kafka": _Kafka,
}


def write_forever(client):
    """Write from a child process that an error or an alarm ends: one timeout for all libraries."""
    while os.fork():
        os.wait()
        time.sleep(RETRY_INTERVAL_S)
    signal.alarm(client.timeout_s)
    client.connect()
    while True:
        key = str(time.monotonic_ns())
        client.write(key)
        os.write(1, f"{key} {time.monotonic()}\n".encode())
        signal.alarm(client.timeout_s)
        time.sleep(INTERVAL_S)


def main(case, verb):
    """Run one verb."""
    sys.tracebacklimit = 0
    client = CLIENTS[case]()
    if verb == "write":
        write_forever(client)
    signal.alarm(CHECK_TIMEOUT_S)
    client.connect()
    if verb == "read":
        print(*map(int, client.read()))
    elif primary := client.view():
        print(socket.gethostbyname(primary))


if __name__ == "__main__":
    main(*sys.argv[1:])
