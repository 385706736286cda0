# The settings of all members. `start` adds the names, addresses and passwords.
log:
  deduplicate_heartbeat_logs: true

kubernetes:
  # The labels that `kubernetes_store` lets a service read and write.
  labels: {}
  scope_label: gantry.service
  role_label: gantry.io/role

restapi:
  listen: 0.0.0.0:8008
  # Only members may change anything.
  allowlist_include_members: true

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pgdata
  use_unix_socket: true
  basebackup: { checkpoint: fast }
  authentication:
    superuser: { username: postgres }
    replication: { username: replicator }
  pg_hba:
    - local all all peer
    - host replication replicator all scram-sha-256
    - host all all all scram-sha-256
  parameters:
    unix_socket_directories: /run/postgresql
    # Commits wait this long for a lost synchronous standby, before the other standby replaces it.
    wal_sender_timeout: 5s
    # A member that is away for longer than this much WAL needs `patronictl reinit`, but does not fill the disks of the others.
    max_slot_wal_keep_size: 10GB
    # No restore_command: each promotion would wait for S3.
    archive_mode: "on"
    archive_command: if has-backups; then pgbackrest archive-push %p; fi
    archive_timeout: 60s

bootstrap:
  # Only the first start reads these. Change them later with `patronictl edit-config`.
  dcs:
    ttl: 20
    loop_wait: 1
    # As long as `ttl` allows, so that slow servers do not demote the primary. A failover waits for `member-lost` instead.
    retry_timeout: 9
    # Each commit waits for one named standby, which alone can be promoted. That is what stops an old primary that still runs.
    # Do not use `quorum`: the other standby could go on confirming that primary's commits during a promotion.
    synchronous_mode: true
    synchronous_mode_strict: true
    # The primary stays while Gantry's servers are unavailable, if it reaches all other members.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      # An interrupted rewind cannot be continued. The member is then copied from the primary, which has all acknowledged commits.
      remove_data_directory_on_rewind_failure: true
  initdb: [data-checksums, encoding: UTF8]
  post_bootstrap: create-app
  restore:
    command: restore
    no_params: true
    keep_existing_recovery_conf: true
