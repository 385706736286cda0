#!/usr/bin/env bash
# A rule such as `numgen random mod 100 < 30` selects a percentage of the packets. nftables 1.0.6 accepts that for 0 to 99 %, but rejects
# 100 %, because it requires the bound itself to be a possible result. The whole transaction then fails. `<= 99` works.
#
# Output seen:
#   < 99: accepted
#   < 100: Value 100 exceeds valid range 0-99
#   <= 99: accepted
#
# Needs Debian 12 with apt and nftables' libraries, and root for a network namespace.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2 2>/dev/null
for package in ./*.deb; do dpkg-deb -x "$package" package; done
libraries=$(echo "$work"/package/usr/lib/*-linux-gnu)

load() {
    printf 'table ip example {\n chain share {\n numgen random mod 100 %s counter\n }\n}\n' "$1" >rules.nft
    if LD_LIBRARY_PATH=$libraries unshare --net package/usr/sbin/nft -f rules.nft 2>errors; then
        echo "$1: accepted"
    else
        echo "$1: $(sed -n 's/.*Error: //p' errors)"
    fi
}

seen=$(load '< 99' && load '< 100' && load '<= 99')
echo "$seen"
[[ $seen == $'< 99: accepted\n< 100: Value 100 exceeds valid range 0-99\n<= 99: accepted' ]]
