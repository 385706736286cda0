# Redis on three nodes, each with a server and a Sentinel. The Sentinels elect the primary, and `redis:6379` leads to it.
name: redis

services:
  redis:
    build:
      dockerfile_inline: |
        FROM debian:bookworm-slim
        RUN apt-get update \
            && apt-get install -y --no-install-recommends redis-server \
            && rm -rf /var/lib/apt/lists/*
        USER redis
        WORKDIR /var/lib/redis
    command: [bash, /member, run]
    environment:
      MEMBER: "redis.{{.Task.Slot}}"
    configs:
      - member
      - { source: redis.conf, target: /etc/redis.conf }
    volumes:
      - data:/var/lib/redis
    healthcheck:
      test: [CMD, redis-cli, -e, ping]
      interval: 2s
      start_period: 5m
    stop_grace_period: 30s
    deploy:
      replicas: 3
      placement: { max_replicas_per_node: 1 }
    x-gantry:
      stateful:
        start: parallel
        role: { exec: [bash, /member, role], period: 500ms, timeout: 4s }
        can_stop: [bash, /member, can_stop]
        switchover: [bash, /member, switchover]

volumes:
  data:
    x-gantry: { per_slot: true }

configs:
  redis.conf:
    content: |
      protected-mode no
      # A write is on the primary's disk before it is acknowledged. `everysec` is faster, and a power cut then loses about a second.
      appendonly yes
      appendfsync always
      save ""
      # A primary that is cut off from both standbys stops accepting writes, which a failover would discard.
      min-replicas-to-write 1
      min-replicas-max-lag 3
      repl-diskless-sync-delay 0

  # Compose turns each doubled dollar sign into a single one.
  member:
    content: |
      set -u
      members=(redis.1 redis.2 redis.3)

      # A member that has lost its machine does not refuse connections, so every call has a time limit.
      redis() { timeout 1 redis-cli -e -h "$$@" 2>/dev/null; }
      sentinel() { redis "$$1" -p 26379 sentinel "$$2" main; }
      # Prints the value of a key in a reply of a Sentinel.
      field() { sed -n "/^$$1\$$/{n;p}"; }
      # Prints a value from the replication status of a server.
      status() { redis "$$1" info replication | tr -d '\r' | sed -n "s/^$$2://p"; }

      # Prints the epoch and the primary that one Sentinel knows. The epoch is read first, so that it is never newer than the name.
      opinion() {
        local epoch name
        epoch=$$(sentinel "$$1" master | field config-epoch) && [[ $$epoch ]] &&
          name=$$(sentinel "$$1" get-master-addr-by-name | head -1) && [[ $$name ]] && echo "$$epoch $$name"
      }

      # Sets `epoch` and `primary` to the newest that a majority of the Sentinels knows. A server's own role proves nothing:
      # a replaced primary calls itself master until a Sentinel corrects it.
      find_primary() {
        local opinions
        mapfile -t opinions < <(for member in "$${members[@]}"; do opinion "$$member" & done | sort -rn)
        (($${#opinions[@]} >= 2)) && read -r epoch primary <<<"$${opinions[0]}"
      }

      # An empty primary would empty its standbys, so only a new cluster may have one.
      would_erase_data() {
        [[ $$primary == "$$MEMBER" && ! -d appendonlydir ]] || return 1
        for member in "$${members[@]}"; do
          [[ $$(sentinel "$$member" master | field num-slaves) == 0 ]] || return 0
        done
        return 1
      }

      run() {
        trap 'kill $$(jobs -p); wait' EXIT
        trap 'exit 0' TERM INT
        # Sentinel keeps its state in this file. The fixed ID lets the others recognize a member whose volume is new.
        [[ -s sentinel.conf ]] || cat >sentinel.conf <<EOF
      sentinel myid $$(sha1sum <<<"$$MEMBER" | cut -c-40)
      sentinel resolve-hostnames yes
      sentinel announce-hostnames yes
      sentinel announce-ip $$MEMBER
      sentinel monitor main $${members[0]} 6379 2
      sentinel down-after-milliseconds main 5000
      sentinel failover-timeout main 5000
      EOF
        redis-server sentinel.conf --sentinel &
        local sentinel_pid=$$! options=()
        until find_primary && ! would_erase_data; do sleep 0.5; done
        if [[ $$primary != "$$MEMBER" ]]; then
          # After a restart, Sentinel does not know the age of a standby's data. The priority 0 prevents its promotion until it has caught up.
          options=(--replicaof "$$primary" 6379 --replica-priority 0)
          until [[ $$(status localhost master_link_status) == up ]] && redis localhost config set replica-priority 100; do sleep 0.5; done &
        fi
        # Sentinel would store the role in a configuration file, so the server reads its settings from stdin.
        redis-server - --replica-announce-ip "$$MEMBER" "$${options[@]}" </etc/redis.conf &
        wait -n $$sentinel_pid $$!
        exit 1
      }

      role() {
        find_primary || exit 1
        local own
        own=$$(redis localhost info replication) || exit 1
        # A primary without a standby refuses writes.
        if [[ $$primary == "$$MEMBER" && $$own == *role:master* && $$own == *min_slaves_good_slaves:[1-9]* ]]; then
          echo "primary $$epoch"
        elif [[ $$own == *master_link_status:up* ]]; then
          echo "standby $$epoch"
        else
          echo none
        fi
      }

      fail() { echo "$$*"; exit 1; }

      # Prints the servers and the Sentinels that one Sentinel considers healthy, such as `slave redis.2`.
      healthy() {
        for list in master replicas sentinels; do sentinel "$$1" "$$list"; done |
          awk 'key == "ip" { host = $$0 } key == "flags" { print $$0, host } { key = $$0 }'
      }

      # The two other members must be able to continue, and to agree on a failover, without this one.
      can_stop() {
        find_primary || fail "no majority of the Sentinels responds"
        local others=() known
        for member in "$${members[@]}"; do [[ $$member == "$$MEMBER" ]] || others+=("$$member"); done
        for member in "$${others[@]}"; do
          [[ $$member == "$$primary" || $$(status "$$member" master_link_status) == up ]] || fail "$$member does not replicate yet"
          known=$$(healthy "$$member")
          for peer in "$${others[@]}"; do
            grep -qxE "(master|slave) $$peer" <<<"$$known" || fail "the Sentinel of $$member misses the server $$peer"
            [[ $$peer == "$$member" ]] || grep -qx "sentinel $$peer" <<<"$$known" || fail "the Sentinel of $$member misses that of $$peer"
          done
        done
        if [[ $$primary == "$$MEMBER" ]] && sentinel localhost replicas | field slave-priority | grep -qx 0; then
          fail "the Sentinel cannot promote every standby yet"
        fi
      }

      # Sentinel alone would promote a standby while this server still acknowledges writes, and then discard those.
      switchover() {
        trap 'redis localhost client unpause >/dev/null' EXIT
        redis localhost client pause 60000 write >/dev/null || fail "failed to pause writes"
        local written flags
        written=$$(status localhost master_repl_offset) && [[ $$written ]] || fail "failed to read the replication offset"
        for member in "$${members[@]}"; do
          until (($$(status "$$member" master_repl_offset)+0 >= written)); do
            ((SECONDS < 3)) || fail "$$member lacks the last writes"
            sleep 0.05
          done
        done
        # From here on, writes stay paused until the outcome is known. The request may arrive even if it seems to fail.
        trap - EXIT
        sentinel localhost failover
        until flags=$$(sentinel localhost master | field flags) && [[ $$flags && $$flags != *failover_in_progress* ]] && find_primary; do
          sleep 0.1
        done
        if [[ $$primary == "$$MEMBER" ]]; then
          redis localhost client unpause >/dev/null
          fail "Sentinel has promoted no standby"
        fi
        # The clients that wait for a reply are disconnected, and their writes are not executed.
        redis localhost replicaof "$$primary" 6379 && redis localhost client kill type normal && redis localhost client unpause
      }

      "$$1"
