scope: main
restapi: {listen: "0.0.0.0:8008"}
etcd3: {hosts: "etcd-1:2379,etcd-2:2379,etcd-3:2379"}

bootstrap:
  # Read once. Change these later with `patronictl edit-config`.
  dcs:
    # A commit returns only when a standby has it, even if that means waiting for one.
    synchronous_mode: true
    synchronous_mode_strict: true
    # A failover waits for the primary's lease; 20 s is the shortest that Patroni accepts.
    ttl: 20
    loop_wait: 2
    retry_timeout: 6
    # Without etcd, the primary continues as long as it reaches both standbys.
    failsafe_mode: true
    postgresql: {use_pg_rewind: true}
  initdb: [{encoding: UTF8}, data-checksums]

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/pg
  bin_dir: /usr/lib/postgresql/17/bin
  parameters: {unix_socket_directories: /tmp}
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - local all all trust
    - host replication replicator all scram-sha-256
    - host all all all scram-sha-256
