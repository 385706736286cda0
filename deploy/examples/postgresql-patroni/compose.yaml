# PostgreSQL on three nodes. Patroni replicates it and elects the primary, and the name `db` follows that election.
name: shop

services:
  db:
    build: ./db
    init: true
    restart: always
    stop_grace_period: 1m
    shm_size: 256m
    environment:
      # Each project has its own directory in the bucket, so no copy of the data writes to the backups of its source.
      PGBACKREST_REPO1_PATH: /${COMPOSE_PROJECT_NAME}
      # The project and the time to recover from, at the first start. Nothing is backed up while RESTORE_FROM is set.
      RESTORE_FROM: ${RESTORE_FROM:-}
      RESTORE_TIME: ${RESTORE_TIME:-}
    env_file:
      - { path: s3.env, required: false }
    secrets: [admin_password, app_password]
    volumes:
      - data:/var/lib/postgresql/data
    networks: [default, pods]
    deploy:
      replicas: 3
      placement: { max_replicas_per_node: 1 }
    x-gantry:
      # Patroni keeps its lock in the cluster's Kubernetes API, instead of etcd.
      kubernetes_store: true
      stateful:
        start: parallel
        role: { exec: [role], period: 500ms }
        can_stop: [can-stop]
        switchover: [switchover]
        member_lost: [member-lost]
      probes:
        readiness: { http: { port: 8008, path: /readiness }, period: 1s, timeout: 2s, failure_threshold: 5 }
      # Every pod of the cluster could connect otherwise. Add the addresses of clients that use a published port.
      policy:
        - from: ${COMPOSE_PROJECT_NAME}/*

volumes:
  data:
    x-gantry: { per_slot: true }

networks:
  # The Kubernetes API is reachable from this network.
  pods: { name: cluster.local, external: true }

secrets:
  admin_password: { environment: ADMIN_PASSWORD }
  app_password: { environment: APP_PASSWORD }
