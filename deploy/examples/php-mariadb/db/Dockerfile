FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends mariadb-server-core mariadb-client-core \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --system mysql && install -d -o mysql -g mysql /var/lib/mysql /run/mysqld
COPY entrypoint.sh /usr/local/bin/
USER mysql
ENTRYPOINT ["entrypoint.sh"]
