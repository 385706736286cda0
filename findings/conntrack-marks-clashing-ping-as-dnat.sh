#!/usr/bin/env bash
# If the reply tuple of an ICMP echo request is taken by an entry of another conntrack zone, Linux 6.18 with nftables 1.0.6 changes the
# echo identifier and gives the connection the status `dnat`, although no rule translates anything. Rules that use `ct status dnat` to
# recognize a published port therefore match it. A UDP flow in the same situation does not get that status.
#
# Output seen:
#   icmp: 1 packets with status dnat
#   udp: 0 packets with status dnat
#
# Needs Debian 12 with apt, nftables' libraries, iproute2 and Python, and root for network namespaces.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq nftables=1.0.6-2+deb12u2 libnftables1=1.0.6-2+deb12u2 2>/dev/null
for package in ./*.deb; do dpkg-deb -x "$package" package; done

cat >rules.nft <<'NFT'
table ip example {
    counter icmp_dnat {}
    counter udp_dnat {}
    chain zones { type filter hook prerouting priority raw; iifname "in" ct original zone set 1; }
    chain translate { type nat hook prerouting priority dstnat; ip daddr 203.0.113.1 dnat to 203.0.113.2; }
    chain count {
        type filter hook input priority 200;
        ct status dnat icmp type echo-request counter name icmp_dnat
        ct status dnat udp dport 9 counter name udp_dnat
    }
}
NFT
cat >send.py <<'PYTHON'
import socket
socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP).sendto(bytes([8, 0, 0xF7, 0xFE, 0, 1, 0, 0]), ("192.0.2.1", 0))
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("", 4000))
udp.sendto(b"", ("192.0.2.1", 9))
PYTHON
LD_LIBRARY_PATH=$(echo "$work"/package/usr/lib/*-linux-gnu) unshare --net --mount sh -ec '
    nft=package/usr/sbin/nft
    mkdir -p /run/netns && mount -t tmpfs none /run/netns && ip netns add client
    ip link add in type veth peer name out netns client
    ip address add 192.0.2.1/24 dev in && ip link set in up
    ip -n client address add 192.0.2.2/24 dev out && ip -n client link set out up
    $nft -f rules.nft
    ip netns exec client python3 send.py && sleep 2
    $nft flush chain ip example zones
    ip netns exec client python3 send.py && sleep 1
    for protocol in icmp udp; do
        echo "$protocol: $($nft list counter ip example ${protocol}_dnat | sed -n "s/.*packets \([0-9]*\).*/\1/p") packets with status dnat"
    done' | tee seen
[[ $(cut -d' ' -f2 seen | paste -s) == $'1\t0' ]]
