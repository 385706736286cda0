#!/usr/bin/env bash
# nftables 1.0.6 accepts a rule that copies four bytes of the IPv4 header into the conntrack mark, but lists them as `ip daddr`, whose
# type it refuses there. A ruleset that was saved with `nft list ruleset` therefore cannot be loaded again.
#
# Output seen:
#   listed: ct mark set ip daddr
#   reload: datatype mismatch: expected packet mark, expression has type IPv4 address
#
# Needs Debian 12 with apt and nftables' libraries, and root for a network namespace.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2 2>/dev/null
for package in ./*.deb; do dpkg-deb -x "$package" package; done

cat >rules.nft <<'NFT'
table ip example {
    chain marks {
        ct mark set @nh,128,32
    }
}
NFT
LD_LIBRARY_PATH=$(echo "$work"/package/usr/lib/*-linux-gnu) unshare --net sh -ec '
    nft=package/usr/sbin/nft
    $nft -f rules.nft
    $nft list ruleset >saved.nft
    $nft flush ruleset
    $nft -f saved.nft 2>errors || true'
listed=$(grep -o 'ct mark set .*' saved.nft)
reload=$(sed -n 's/.*Error: //p' errors)
printf 'listed: %s\nreload: %s\n' "$listed" "$reload"
[[ $listed == 'ct mark set ip daddr' && $reload == 'datatype mismatch: expected packet mark'* ]]
