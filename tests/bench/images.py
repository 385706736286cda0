"""The images of `tests/bench/rollout`, each in an OCI layout of its own.

    python:1    Debian, Python, a layer of packages from pip, and an application
    python:2    the same after an upgrade of one small package; no other file differs
    python:3    the same upgrade by a complete run of pip, which gives every file a new mtime and writes that into every .pyc
    java:1      Debian, a JRE with Tomcat, and an application

The real images are built once, from the machine's Debian mirror and from PyPI. The synthetic ones have the same names and relations.
"""

import hashlib
import json
import os
import pathlib
import random
import shutil
import tempfile

from lab import CACHE, Failed, busybox, run
from targets import log

# Change the number together with the content of the real images.
CACHED = CACHE / "rollout-images-1"
LAYERS = {
    "python:1": ("base", "python", "packages", "application"),
    "python:2": ("base", "python", "upgraded", "application"),
    "python:3": ("base", "python", "restamped", "application"),
    "java:1": ("base", "java", "application"),
}
DEBIAN_PACKAGES = {"python": "python3 ca-certificates", "java": "openjdk-17-jre-headless tomcat10-user"}
DPKG_OPTIONS = ("force-unsafe-io", "path-exclude=/usr/share/doc/*", "path-exclude=/usr/share/locale/*", "path-exclude=/usr/share/man/*/*")
PYTHON_PACKAGES = ("numpy==2.2.6", "pandas==2.2.3", "scipy==1.15.3", "scikit-learn==1.6.1", "pyarrow==20.0.0", "flask==3.1.1",
                   "gunicorn==23.0.0", "requests==2.32.3")
UPGRADE = "requests==2.32.4"
SITE_PACKAGES = "opt/venv/lib/python3.11/site-packages"
MEDIA_TYPE = "application/vnd.oci.image."
BUILD_STEP_S = 1800
SYNTHETIC_FILES = 64
SYNTHETIC_FILE_BYTES = 64 << 10

# Installs the packages $3 on top of $1/base, and leaves the changes in $1/$2, as a RUN instruction does.
INSTALL = """
cd "$1"
mkdir "$2" "$2.work" "$2.root"
mount -t overlay overlay -o "lowerdir=base,upperdir=$2,workdir=$2.work" "$2.root"
mount -t proc proc "$2.root/proc"
for path in /dev /etc/hosts /etc/apt/apt.conf.d; do mount --bind -o ro "$path" "$2.root$path"; done
for path in /var/lib/apt/lists /var/cache/apt; do mount -t tmpfs tmpfs "$2.root$path"; done
DEBIAN_FRONTEND=noninteractive LC_ALL=C chroot "$2.root" sh -ec "apt-get update; apt-get install -y --no-install-recommends $3"
"""


def real():
    """Returns the layout of each real image, and builds them if the cache lacks them."""
    if not CACHED.exists():
        log(f"building the images in {CACHED}")
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as name:
            trees = pathlib.Path(name)
            install_debian(trees)
            install_python_packages(trees)
            write_layouts(trees).rename(CACHED)
    return layouts(CACHED)


def synthetic(trees):
    """Builds images of BusyBox and 4 MiB of random files in a new directory, and returns the layout of each."""
    busybox(trees)
    (trees / "root").rename(trees / "base")
    generator = random.Random(1)
    for layer, count in (("python", 1), ("java", SYNTHETIC_FILES), ("packages", SYNTHETIC_FILES)):
        (trees / layer / "opt").mkdir(parents=True)
        for number in range(count):
            suffix = "pyc" if number % 8 == 7 else "so"
            (trees / layer / f"opt/{layer}{number}.{suffix}").write_bytes(generator.randbytes(SYNTHETIC_FILE_BYTES))
    shutil.copytree(trees / "packages", trees / "upgraded")
    (trees / "upgraded/opt/packages0.so").write_bytes(generator.randbytes(SYNTHETIC_FILE_BYTES))
    restamp(trees)
    return layouts(write_layouts(trees))


def layouts(directory):
    return {image: directory / image.replace(":", "-") for image in LAYERS}


def blob_bytes(layout):
    """Returns the size of an image as a registry sends it."""
    return sum(blob.stat().st_size for blob in (layout / "blobs/sha256").iterdir())


def install_debian(trees):
    mirrors = run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"]).split()
    if not mirrors:
        raise Failed("apt knows no Debian mirror: run `apt-get update` on Debian, or pass --synthetic")
    base = trees / "base"
    run(["unshare", "--mount", "mmdebstrap", "--variant=minbase", '--aptopt=Dir::Etc::Parts "/etc/apt/apt.conf.d"',
         *(f"--dpkgopt={option}" for option in DPKG_OPTIONS), "bookworm", base, mirrors[0]], timeout=BUILD_STEP_S)
    (base / "etc/hosts").touch()
    # The JRE's installation links its manual pages there.
    (base / "usr/share/man/man1").mkdir(parents=True, exist_ok=True)
    for layer, packages in DEBIAN_PACKAGES.items():
        run(["unshare", "--mount", "sh", "-ec", INSTALL, "install", trees, layer, packages], timeout=BUILD_STEP_S)


def install_python_packages(trees):
    pip(trees / "packages", *PYTHON_PACKAGES)
    run(["cp", "-al", trees / "packages", trees / "upgraded"])
    for directory in list((trees / "upgraded" / SITE_PACKAGES).glob("requests*")):
        shutil.rmtree(directory)
    pip(trees / "upgraded", "--no-deps", UPGRADE)
    restamp(trees)


def pip(tree, *arguments):
    run(["python3", "-m", "pip", "install", "--only-binary", ":all:", "--target", tree / SITE_PACKAGES, *arguments], timeout=BUILD_STEP_S)


def restamp(trees):
    """Copies the upgraded packages as pip would have installed them an hour later, without compiling them again."""
    run(["cp", "-a", trees / "upgraded", trees / "restamped"])
    for path in (trees / "restamped").rglob("*"):
        mtime = path.lstat().st_mtime + 3600
        if path.suffix == ".pyc":
            # The third word of the header is the mtime of the source (PEP 552).
            content = path.read_bytes()
            stamp = (int.from_bytes(content[8:12], "little") + 3600) % 2**32
            path.write_bytes(content[:8] + stamp.to_bytes(4, "little") + content[12:])
        os.utime(path, (mtime, mtime), follow_symlinks=False)


def write_layouts(trees):
    """Packs the directories in `trees` as layers, and returns the directory of the images' layouts."""
    (trees / "application/app").mkdir(parents=True)
    (trees / "application/app/index.html").write_text("served\n")
    diff_ids = {layer: pack(trees / layer) for layer in set().union(*LAYERS.values())}
    for image, layout in layouts(trees / "layouts").items():
        (layout / "blobs/sha256").mkdir(parents=True)
        config = {
            "architecture": run(["dpkg", "--print-architecture"]).strip(),
            "os": "linux",
            "config": {"Env": ["PATH=/usr/bin:/bin", f"PYTHONPATH=/{SITE_PACKAGES}"]},
            "rootfs": {"type": "layers", "diff_ids": [diff_ids[layer] for layer in LAYERS[image]]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{MEDIA_TYPE}manifest.v1+json",
            "config": add_document(layout, config, "config.v1+json"),
            "layers": [add_blob(layout, trees / f"{layer}.tar.gz", "layer.v1.tar+gzip") for layer in LAYERS[image]],
        }
        listed = add_document(layout, manifest, "manifest.v1+json") | {"annotations": {"org.opencontainers.image.ref.name": image}}
        (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [listed]}))
        (layout / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
    return trees / "layouts"


def pack(tree):
    """Writes TREE.tar.gz, and returns its diff ID."""
    tar = tree.with_suffix(".tar")
    # These are the devices of the base and the whiteouts of overlayfs. No deletion matters here.
    run(["find", tree, "-type", "c", "-delete"])
    run(["tar", "--sort=name", "--numeric-owner", "-C", tree, "-cf", tar, *sorted(os.listdir(tree))])
    diff_id = digest(tar)
    run(["libdeflate-gzip", "-6", tar])
    return diff_id


def digest(path):
    with open(path, "rb") as file:
        return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


def add_blob(layout, path, kind):
    """Links a file into a layout, and returns its descriptor."""
    descriptor = {"mediaType": MEDIA_TYPE + kind, "digest": digest(path), "size": path.stat().st_size}
    os.link(path, layout / "blobs" / descriptor["digest"].replace(":", "/"))
    return descriptor


def add_document(layout, document, kind):
    path = layout / "document"
    path.write_text(json.dumps(document))
    descriptor = add_blob(layout, path, kind)
    path.unlink()
    return descriptor
