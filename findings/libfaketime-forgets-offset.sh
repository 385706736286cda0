#!/usr/bin/env bash
# libfaketime 0.9.10 with FAKETIME_TIMESTAMP_FILE reads the file again whenever its cache has expired. If it can no longer open the file, as in
# a process that has changed its root directory, it does not keep the last offset: the clock silently jumps back to the real time.
#
# Output seen:
#   hours ahead at the start: 5
#   hours ahead without the file: 0
#
# Needs the packages libfaketime and gcc of Debian 12.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cc -x c - -o "$work/clock" <<'C'
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>
int main(int argc, char **argv) {
    time_t real = atol(argv[1]);
    printf("hours ahead at the start: %ld\n", (time(NULL) - real) / 3600);
    unlink(getenv("FAKETIME_TIMESTAMP_FILE"));
    poll(NULL, 0, 3000);
    printf("hours ahead without the file: %ld\n", (time(NULL) - real) / 3600);
}
C
echo +5h >"$work/offset"
library=$(compgen -G '/usr/lib/*/faketime/libfaketime.so.1')
seen=$(timeout 20 env LD_PRELOAD="$library" FAKETIME_TIMESTAMP_FILE="$work/offset" FAKETIME_CACHE_DURATION=1 "$work/clock" "$(date +%s)")
echo "$seen"
[ "$seen" = $'hours ahead at the start: 5\nhours ahead without the file: 0' ]
