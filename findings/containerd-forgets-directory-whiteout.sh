#!/usr/bin/env bash
# A layer may delete a directory with a whiteout and then create it again. containerd's overlayfs snapshotter replaces the whiteout with a
# directory that is not opaque, so the image has other files than with the native snapshotter. Seen with containerd 1.6.20.
#
# Output seen:
#   native: new
#   overlayfs: new old
#
# Needs root and Debian 12 with its package lists.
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
    tar -c manifest.json image.json lower.tar upper.tar | ctr images import --snapshotter "$1" - >/dev/null
    chain=$(printf %s "$ids" | tr -d '"' | tr , ' ' | sha256sum | cut -d' ' -f1)
    ctr snapshots --snapshotter "$1" view --target "$work/mounts/$1" view "sha256:$chain" | sh
}

mkdir app
touch app/old app/new .wh.app
tar --no-recursion -cf lower.tar app app/old
tar --no-recursion -cf upper.tar .wh.app app app/new
mount_with native
mount_with overlayfs

seen=$(for snapshotter in native overlayfs; do (cd "mounts/$snapshotter/app" && echo "$snapshotter:" *); done)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
