#!/bin/bash
# Initializes the data directory on the first start.
set -eu
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --auth=scram-sha-256 --encoding=UTF8 --pwfile=<(echo "$PGPASSWORD") >/dev/null
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*'
