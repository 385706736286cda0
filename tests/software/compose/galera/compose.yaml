x-galera: &galera
  image: programs
  restart: unless-stopped
  user: mysql
  command: sh /start.sh
  stop_grace_period: 1m
  healthcheck:
    test: mariadb --execute "show status like 'wsrep_local_state_comment'" | grep Synced
    interval: 3s
    timeout: 10s
    retries: 100
  configs: [start.sh, { source: galera.cnf, target: /etc/mysql/my.cnf }]

services:
  db1:
    <<: *galera
    environment: { NODE: db1, BOOTSTRAP: "yes", REVISION: $REVISION }
    volumes: ["db1:/var/lib/mysql"]
  db2:
    <<: *galera
    environment: { NODE: db2, REVISION: $REVISION }
    volumes: ["db2:/var/lib/mysql"]
    depends_on: { db1: { condition: service_healthy, restart: true } }
  db3:
    <<: *galera
    environment: { NODE: db3, REVISION: $REVISION }
    volumes: ["db3:/var/lib/mysql"]
    depends_on: { db2: { condition: service_healthy, restart: true } }

volumes: { db1: {}, db2: {}, db3: {} }

configs:
  # The member that was the last to leave starts the cluster again. After a crash, each first recovers its position.
  start.sh:
    content: |
      cd /var/lib/mysql
      set -- --wsrep-node-name=$$NODE --wsrep-node-address=$$NODE
      if [ ! -d mysql ] && [ -n "$$BOOTSTRAP" ]; then
        mariadb-install-db --skip-test-db
        set -- "$$@" --wsrep-new-cluster
      elif [ -e gvwstate.dat ] && [ -d mysql ]; then
        set -- "$$@" --wsrep-start-position=$$(mariadbd --wsrep-recover 2>&1 | sed -n 's/.*Recovered position: //p')
      elif [ -d mysql ] && grep -qs 'safe_to_bootstrap: 1' grastate.dat; then
        set -- "$$@" --wsrep-new-cluster
      fi
      exec mariadbd "$$@"
  galera.cnf:
    content: |
      [client-server]
      socket = /tmp/mysql.sock
      [mariadbd]
      datadir = /var/lib/mysql
      skip_grant_tables
      binlog_format = ROW
      innodb_buffer_pool_size = 16M
      innodb_log_file_size = 8M
      wsrep_on = ON
      wsrep_provider = /usr/lib/galera/libgalera_smm.so
      wsrep_provider_options = gcache.size=8M
      wsrep_cluster_address = gcomm://db1,db2,db3
      wsrep_sst_method = rsync
