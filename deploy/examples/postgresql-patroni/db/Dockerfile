FROM debian:trixie-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl jq pgbackrest postgresql python3-pip python3-psycopg2 \
    && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/*
RUN pip install --no-cache-dir --break-system-packages 'patroni[kubernetes]>=4.1.6,<5'
RUN ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin/ \
    && install -d -m 700 -o postgres -g postgres /var/lib/postgresql/data /etc/patroni
COPY patroni.yml /etc/patroni/
COPY pgbackrest.conf /etc/pgbackrest/
COPY bin/ /usr/local/bin/
# Patroni renames the data directory after a failed start, so it cannot be the root of the volume.
ENV PGDATA=/var/lib/postgresql/data/pgdata PATRONICTL_CONFIG_FILE=/etc/patroni PGBACKREST_STANZA=db LANG=C.UTF-8
USER postgres
CMD ["start"]
