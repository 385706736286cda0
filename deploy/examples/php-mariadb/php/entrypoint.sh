#!/bin/sh
# Copies the site to the volume that nginx also reads, keeping the files that visitors have added.
set -eu
cp -r /usr/src/site/. /var/www/site/
install -d -o www-data -g www-data /var/www/site/cards
exec "$@"
