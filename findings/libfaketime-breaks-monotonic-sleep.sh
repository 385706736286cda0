#!/usr/bin/env bash
# libfaketime 0.9.10 with FAKETIME_DONT_FAKE_MONOTONIC=1 should leave the monotonic clock alone. But a clock_nanosleep(2) until an absolute
# time of CLOCK_MONOTONIC then fails with EINVAL, even with an offset of zero. Python's time.sleep makes that call since 3.11.
#
# Output seen:
#   FAKETIME_DONT_FAKE_MONOTONIC=0: 0
#   FAKETIME_DONT_FAKE_MONOTONIC=1: 22
#
# Needs the packages libfaketime and gcc of Debian 12.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cc -x c - -o "$work/sleep" <<'C'
#include <stdio.h>
#include <time.h>
int main(void) {
    struct timespec until;
    clock_gettime(CLOCK_MONOTONIC, &until);
    until.tv_sec += 1;
    printf("%d\n", clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL));
}
C
library=$(compgen -G '/usr/lib/*/faketime/libfaketime.so.1')
results=()
for setting in 0 1; do
    results+=("$(timeout 10 env LD_PRELOAD="$library" FAKETIME=+0 FAKETIME_DONT_FAKE_MONOTONIC=$setting "$work/sleep")")
    echo "FAKETIME_DONT_FAKE_MONOTONIC=$setting: ${results[-1]}"
done
[ "${results[*]}" = "0 22" ]
