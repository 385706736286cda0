#!/bin/sh
# Initializes the data directory on the first start, and sets the password on every start.
set -eu
options='--no-defaults --datadir=/var/lib/mysql --skip-name-resolve --innodb-log-file-size=16M'
# shellcheck disable=SC2086
[ -d /var/lib/mysql/mysql ] || mariadb-install-db $options --skip-test-db >/dev/null
umask 077
cat >/run/mysqld/init.sql <<SQL
CREATE DATABASE IF NOT EXISTS guestbook;
CREATE TABLE IF NOT EXISTS guestbook.entries (id SERIAL, name VARCHAR(64) NOT NULL);
CREATE OR REPLACE USER guestbook IDENTIFIED BY '$(cat /run/secrets/db-password)';
GRANT ALL ON guestbook.* TO guestbook;
SQL
# shellcheck disable=SC2086
exec mariadbd $options --init-file=/run/mysqld/init.sql
