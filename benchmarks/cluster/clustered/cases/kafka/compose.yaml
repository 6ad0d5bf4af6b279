# Kafka in KRaft mode, the usual Compose form: three services that are both broker and controller.
name: kafka
x-kafka: &kafka
  image: apps/kafka:1
  restart: unless-stopped
  environment:
    CLASSPATH: /opt/kafka/*
    JDK_JAVA_OPTIONS: -Xmx384m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn
    RELEASE: ${RELEASE:-1}
  command:
    - sh
    - -ec
    - |
      name=$$(hostname)
      cat >/tmp/server.properties <<END
      node.id=$${name#kafka}
      process.roles=broker,controller
      controller.quorum.voters=1@kafka1:9093,2@kafka2:9093,3@kafka3:9093
      controller.listener.names=CONTROLLER
      listeners=PLAINTEXT://:9092,CONTROLLER://:9093
      advertised.listeners=PLAINTEXT://$$name:9092
      log.dirs=/data/kafka
      default.replication.factor=3
      min.insync.replicas=2
      offsets.topic.num.partitions=1
      END
      [ -d /data/kafka ] || java kafka.tools.StorageTool format -t bGFiLW9ubHktY2x1c3Rlcg -c /tmp/server.properties
      exec java kafka.Kafka /tmp/server.properties
  stop_grace_period: 30s
  healthcheck: {test: [CMD, nc, 127.0.0.1, "9092", -e, "true"], interval: 5s, timeout: 10s, start_period: 300s}
services:
  kafka1: {<<: *kafka, hostname: kafka1, volumes: ["k1:/data"]}
  kafka2: {<<: *kafka, hostname: kafka2, volumes: ["k2:/data"]}
  kafka3: {<<: *kafka, hostname: kafka3, volumes: ["k3:/data"]}
volumes: {k1: , k2: , k3: }
