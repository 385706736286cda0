#!/usr/bin/env bash
# GNU tar stores a file's extended attributes with its first name only. containerd applies the owner of each further hard link to the file,
# which clears its capabilities, so an unpacked program loses them if it has two names. Seen with containerd 1.6.20.
#
# Output seen:
#   tar: linked linked-too single
#   containerd: single
#
# Needs root, Debian 12 with its package lists, setcap and getcap.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount "$0"
script=$(realpath "$0")
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; umount -q "$work"/mounts/* || true; rm -rf "$work"' EXIT
cd "$work"

apt-get download -qq -o APT::Sandbox::User=root 'containerd=1.6.20*'
dpkg-deb --extract containerd_*.deb package
export PATH=$work/package/usr/bin:$PATH CONTAINERD_ADDRESS=$work/sock
printf '%s\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >config
unshare --net containerd --config config --root "$work/root" --state "$work/state" --address "$CONTAINERD_ADDRESS" >log 2>&1 &
for _ in $(seq 120); do ctr version >/dev/null 2>&1 && break || sleep 0.5; done

# Mounts lower.tar and upper.tar at mounts/SNAPSHOTTER.
mount_with() {
    ids=$(sha256sum lower.tar upper.tar | sed -E 's/(\w+).*/"sha256:\1"/' | paste -sd,)
    printf '{"os":"linux","architecture":"%s","rootfs":{"type":"layers","diff_ids":[%s]}}' "$(dpkg --print-architecture)" "$ids" >image.json
    echo '[{"Config":"image.json","RepoTags":["example.test/app:1"],"Layers":["lower.tar","upper.tar"]}]' >manifest.json
    mkdir -p "mounts/$1"
    tar -c manifest.json image.json lower.tar upper.tar | ctr images import --snapshotter "$1" - >/dev/null &&
        ctr images mount --snapshotter "$1" example.test/app:1 "$work/mounts/$1" >/dev/null
}

touch single linked
ln linked linked-too
setcap cap_net_bind_service=ep single cap_net_bind_service=ep linked
tar --xattrs -cf lower.tar single
tar --xattrs -cf upper.tar linked linked-too
mkdir extracted
for layer in lower upper; do tar --xattrs --xattrs-include='*' -C extracted -xf "$layer.tar"; done
mount_with overlayfs

with_capabilities() { (cd "$1" && getcap linked linked-too single | cut -d' ' -f1 | xargs); }

seen=$(
    echo "tar: $(with_capabilities extracted)"
    echo "containerd: $(with_capabilities mounts/overlayfs)"
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
