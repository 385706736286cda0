"""What the tests take from elsewhere: manifests and charts from their repositories, and programs from Debian, PyPI, npm and conda-forge.

Everything is downloaded once, into the cache.
"""

import shutil

import debian_root
from lab import CACHE, run

DIRECTORY = CACHE / "software"
COMMITS = {
    "docker/docker-py": "5ad5327fba623897ee9a527d7eee1b01703e0726",
    "patroni/patroni": "de6b22c800a4e5edb351482f0bf64415271003f6",
    "prometheus-community/helm-charts": "cf408a290aec489277a94450bb3511432477a53a",
    "jupyterhub/zero-to-jupyterhub-k8s": "48ea50e34daddde55d76e30df6ecd47e4abd4d8e",
}
DEBIAN_PACKAGES = "busybox,iptables,postgresql,prometheus-node-exporter,python3,python3-psycopg2,python3-pycurl,tini"
WEB_PACKAGES = "apache2,dokuwiki,gunicorn,nodejs,php-fpm,python3-django"
CLUSTERED_PACKAGES = ("busybox,curl,etcd-client,etcd-server,galera-4,iproute2,mariadb-server,nats-server,nginx-light,postgresql,"
                      "prometheus-alertmanager,python3,python3-dnspython,python3-kazoo,python3-pika,rabbitmq-server,redis-server,"
                      "serf,zookeeper")
IMAGE_PYTHON_PACKAGES = ["patroni[kubernetes]==4.1.6", "jupyterhub==5.5.0", "jupyterhub-kubespawner==7.1.0", "jupyterhub-idle-culler==1.4.0",
                         "jupyter-server==2.17.0", "configurable-http-proxy==0.4.0"]


def cached(name, create):
    """Returns a path in the cache. If it is missing, `create` is called with a path to fill."""
    path = DIRECTORY / name
    if not path.exists():
        partial = DIRECTORY / f"partial-{name}"
        shutil.rmtree(partial, ignore_errors=True)
        DIRECTORY.mkdir(parents=True, exist_ok=True)
        create(partial)
        partial.rename(path)
    return path


def repository(name):
    def download(path):
        run(["git", "init", "-q", path])
        run(["git", "-C", path, "fetch", "-q", "--depth", "1", f"https://github.com/{name}", COMMITS[name]])
        run(["git", "-C", path, "checkout", "-q", "FETCH_HEAD"])

    return cached(name.replace("/", "-"), download)


def conda_environment(name, *packages):
    """Returns the prefix of packages from conda-forge. They cannot be moved, so this does not use `cached`."""
    prefix = DIRECTORY / name
    if not (prefix / "bin").exists():
        run(["micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", *packages])
    return prefix


def install_python_packages(path, packages):
    run(["/usr/bin/python3", "-m", "pip", "install", "-q", "--target", path, *packages])


def install_node_package(path, package):
    run(["npm", "install", "--silent", "--no-audit", "--ignore-scripts", "--omit=optional", "--prefix", path, package])


def playwright():
    return cached("playwright", lambda path: install_node_package(path, "playwright-core@1.61.0")) / "node_modules"


def ansible():
    return cached("ansible", lambda path: install_python_packages(path, ["ansible==12.3.0", "kubernetes==34.1.0"]))


def debian_mirror():
    return run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Release: bookworm"]).split()[0]


def debian_packages(name, suite, *packages):
    """Returns a directory with the files of packages from another release of Debian, without their dependencies."""

    def download(path):
        (path / "lists/partial").mkdir(parents=True)
        (path / "sources.list").write_text(f"deb {debian_mirror()} {suite} main\n")
        apt = "apt-get -qq -o Dir::Etc::sourcelist=$PWD/sources.list -o Dir::Etc::sourceparts=- -o Dir::State::lists=$PWD/lists -o Dir::Cache=$PWD"
        extract = 'for package in *.deb; do dpkg-deb --extract "$package" .; done'
        run(["sh", "-ec", f'cd "$0"; {apt} update; {apt} download "$@"; {extract}; rm -r lists *.deb', path, *packages])

    return cached(name, download)


def prometheus():
    """Returns the server of Debian 13, because that of Debian 12 is built without service discovery for Kubernetes."""
    return debian_packages("prometheus", "trixie", "prometheus") / "usr/bin/prometheus"


def debian_archive(name, packages, customize):
    """Returns an archive of Debian 12 with the packages. `customize` is called with its root directory."""

    def build(archive):
        root = DIRECTORY / name
        debian_root.create(root, "bookworm", [f"apt-get install -y --no-install-recommends {packages.replace(',', ' ')}"])
        customize(root)
        run(["tar", "--numeric-owner", "--exclude=./dev/*", "-C", root, "-cf", archive, "."])
        shutil.rmtree(root)

    return cached(f"{name}.tar", build)


def root_file_system():
    """Returns an archive with the programs that use the Kubernetes API. This machine must have the same version of Python."""

    def customize(root):
        install_python_packages(root / "opt/python", IMAGE_PYTHON_PACKAGES)
        run(["chroot", root, "sh", "-ec", "rm -r /var/lib/postgresql/*; useradd --create-home --uid 1000 jovyan"])

    return debian_archive("root", DEBIAN_PACKAGES, customize)


def web_applications():
    """Returns an archive with the applications that run behind the ingress."""
    return debian_archive("web", WEB_PACKAGES, lambda root: install_node_package(root / "opt/node", "node-red@4.0.9"))


def clustered_programs():
    """Returns an archive with the programs of the Compose projects, and without the data that their packages create."""

    def customize(root):
        install_python_packages(root / "usr/lib/python3/dist-packages", ["nats-py==2.17.0"])
        run(["chroot", root, "sh", "-ec", "find /var/lib/mysql /var/lib/postgresql /var/lib/rabbitmq /var/lib/zookeeper -mindepth 1 -delete"])

    return debian_archive("clustered", CLUSTERED_PACKAGES, customize)


def redis():
    """Returns an archive with the packages of the Redis example and Python. It has no package sources, so installing them again succeeds."""
    return debian_archive("redis", "python3,redis-server", lambda root: None)
