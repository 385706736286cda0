#!/usr/bin/env bash
# Unmounting an overlay writes out all dirty files on the file system of its upper directory, even if nothing was written through the
# overlay. So stopping a container waits for an unrelated image that has just been unpacked. Seen with Linux 7.3, ext4 and util-linux 2.38.1.
#
# Output seen:
#   after the write: dirty
#   after unmounting a bind mount: dirty
#   after unmounting an unused overlay: on disk
#
# Needs root and Debian 12 with its package lists. The kernel is the machine's own.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount "$0"
script=$(realpath "$0")
work=$(mktemp -d)
trap 'umount -q "$work"/{merged,bound,disk} || true; rm -rf "$work"' EXIT
cd "$work"

apt-get download -qq -o APT::Sandbox::User=root 'mount=2.38.1*' 'e2fsprogs=1.47.0*'
for package in *.deb; do dpkg-deb --extract "$package" package; done
export PATH=$work/package/bin:$work/package/sbin:$work/package/usr/sbin:$PATH

truncate -s 64M disk.img
mkfs.ext4 -q disk.img
mkdir disk merged bound
mount -o loop disk.img disk
mkdir disk/{lower,upper,work}
mount --bind disk/lower bound
mount -t overlay -o lowerdir=disk/lower,upperdir=disk/upper,workdir=disk/work overlay merged

# ext4 allocates the blocks of a file only when it writes them.
report() {
    if [[ $(filefrag -v disk/unrelated) == *delalloc* ]]; then echo "$1: dirty"; else echo "$1: on disk"; fi
}

seen=$(
    head -c 1M /dev/urandom >>disk/unrelated
    report "after the write"
    umount bound
    report "after unmounting a bind mount"
    umount merged
    report "after unmounting an unused overlay"
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
