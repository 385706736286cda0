"""Images for the manual's examples, made of the distribution's programs, because the hosts reach no registry."""

import hashlib
import pathlib
import tempfile

from lab import CACHE, busybox, run
from postgres import installation

PASSWD = "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n"
GROUP = "root:x:0:\npostgres:x:999:\nnogroup:x:65534:\n"
APPLICATION = """#!/bin/sh
mkdir -p /tmp/www; echo "Hello from $IMAGE" >/tmp/www/index.html; echo ok >/tmp/www/health
trap 'exit 0' TERM
for port in 80 8080; do httpd -p $port -h /tmp/www; done
echo "listening on ports 80 and 8080"
sleep 86400 & wait
"""
NGINX = """daemon off; pid /tmp/nginx.pid; error_log stderr; events {}
http { access_log /dev/stdout; include /etc/nginx/conf.d/*.conf; }
"""
POSTGRES = """#!/bin/sh -e
chown postgres: "$PGDATA" /var/run/postgresql; chmod 700 "$PGDATA"
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    [ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
    echo "${POSTGRES_PASSWORD:?}" >/tmp/password
    su postgres -c "$PGBIN/initdb --no-locale --no-sync -A trust -U ${POSTGRES_USER:=postgres} --pwfile /tmp/password"
    [ "${POSTGRES_DB:=$POSTGRES_USER}" = postgres ] || echo "create database $POSTGRES_DB" | su postgres -c "$PGBIN/postgres --single postgres"
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec su postgres -c "exec $PGBIN/postgres -h '*'"
"""


def import_arguments(reference):
    """Returns the arguments of `gantry image import`. An unknown name is the reader's own web application."""
    match reference.partition(":")[0]:
        case "busybox" | "alpine":
            tar = archive()
            changes = ['CMD ["sh"]']
        case "nginx":
            tar = archive(["/usr/sbin/nginx"], files={
                "etc/nginx/nginx.conf": NGINX,
                "etc/nginx/conf.d/default.conf": "server { listen 80; root /usr/share/nginx/html; }\n",
                "usr/share/nginx/html/index.html": "<h1>Welcome to nginx!</h1>\n",
                "var/lib/nginx/.keep": "",
            })
            changes = ['CMD ["nginx"]', "EXPOSE 80", "STOPSIGNAL SIGQUIT"]
        case "redis":
            tar = archive(["/usr/bin/redis-server", "/usr/bin/redis-cli"])
            changes = ['CMD ["redis-server", "--protected-mode", "no"]', "EXPOSE 6379", "WORKDIR /data"]
        case "postgres":
            home = installation()
            programs = [home / "bin" / name for name in ("postgres", "initdb", "psql", "pg_isready", "pg_dump")]
            data = [home / "lib/plpgsql.so", home / "lib/dict_snowball.so", f"/usr/share/postgresql/{home.name}", "/usr/share/zoneinfo/UTC"]
            tar = archive(programs, data, {"bin/start": POSTGRES, "var/run/postgresql/.keep": ""})
            changes = ['CMD ["start"]', "EXPOSE 5432", "STOPSIGNAL SIGINT", "VOLUME /var/lib/postgresql/data",
                       f"ENV PGDATA=/var/lib/postgresql/data PGBIN={home}/bin PATH={home}/bin:/bin"]
        case _:
            tar = archive(files={"bin/serve": APPLICATION, "bin/migrate": "#!/bin/sh\necho migrated\n"})
            changes = ['CMD ["serve"]']
    return [str(tar), reference, *(f"--change={change}" for change in [*changes, f"ENV IMAGE={reference}"])]


def archive(programs=(), data=(), files=None):
    """Returns a cached tar archive of BusyBox, this machine's programs with their libraries, its data, and new files."""
    files = {"etc/passwd": PASSWD, "etc/group": GROUP, **(files or {})}
    tar = CACHE / "manual-images" / f"{hashlib.sha256(repr((programs, data, files)).encode()).hexdigest()}.tar"
    if tar.exists():
        return tar
    tar.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=tar.parent) as directory:
        partial = busybox(directory)
        root = pathlib.Path(directory) / "root"
        (root / "tmp").chmod(0o1777)
        libraries = {word for program in programs for word in run(["ldd", program]).split() if word.startswith("/")}
        for path in (*programs, *libraries, *data):
            run(["cp", "-rL", "--parents", path, root])
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            (root / name).chmod(0o755)
        run(["tar", "-C", root, "-cf", partial, "."])
        partial.rename(tar)
    return tar
