"""Builds the root file systems of test images from Debian's packages."""

import shutil

from lab import run

# Runs commands in the root $0, and removes the package sources, so that repeating an installation needs no network. The excluded files are
# large, and not needed. The installation of Java needs the directories of the manual.
INSTALL = r"""
cd "$0"
printf 'path-exclude=%s\n' '/usr/lib/*/llvmjit*' '/usr/lib/*/libLLVM*' '/usr/lib/*/libz3*' '/usr/lib/*/dri/*' \
    '/usr/share/doc/*' '/usr/share/locale/*' '/usr/share/man/*/*' >etc/dpkg/dpkg.cfg.d/90-tests
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin usr/sbin/policy-rc.d
cp /etc/ssl/certs/ca-certificates.crt tmp/
mount --rbind /dev dev
mount -t proc proc proc
export DEBIAN_FRONTEND=noninteractive PIP_CERT=/tmp/ca-certificates.crt REQUESTS_CA_BUNDLE=/tmp/ca-certificates.crt
for command; do chroot . sh -ec "$command"; done
rm -rf tmp/* etc/apt/sources.list var/cache/apt/archives/*.deb
"""


def create(root, suite, commands):
    """Replaces the directory `root` with a minimal Debian in which the shell commands have run. No mount or process of theirs outlives them."""
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir(parents=True)
    run(["debootstrap", "--variant=minbase", suite, root])
    run(["unshare", "--mount", "--pid", "--fork", "sh", "-ec", INSTALL, root, *commands])
