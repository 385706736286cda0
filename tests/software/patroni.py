"""Patroni with PostgreSQL, from its own manifest. The Service follows the leader, and no committed row is lost.

A client inserts rows through the Service while the leader is killed, and while the node of the next leader is drained.
"""

import upstream
from cluster import wait

NAME = "patronidemo"
# The locale is the one that the manifest's entry point names.
IMAGE = """\
COPY entrypoint.sh /
RUN usermod --home /home/postgres postgres && install -d -o postgres /home/postgres /run/postgresql \\
 && ln -s /opt/python/bin/patroni /usr/local/bin/ && cp -r /usr/lib/locale/C.utf8 /usr/lib/locale/en_US.utf8
USER postgres
WORKDIR /home/postgres
CMD ["bash", "/entrypoint.sh"]"""
# Prints each row whose commit was acknowledged.
WRITER = """\
import itertools, os, psycopg2, time
connection = None
for row in itertools.count():
    try:
        connection = connection or psycopg2.connect(host="patronidemo", user="postgres", connect_timeout=2, tcp_user_timeout=3000)
        with connection, connection.cursor() as cursor:
            cursor.execute("insert into rows values (%s)", [row])
        print(row, flush=True)
    except psycopg2.Error:
        connection = None
    time.sleep(0.02)
"""


class Patroni:
    def __init__(self, cluster):
        self.cluster = cluster

    def leader(self):
        """Returns the pod that has the leader's lock, once it also has a synchronous standby and all members stream from it."""

        def poll():
            name = self.cluster.get("endpoints", NAME)["metadata"].get("annotations", {}).get("leader")
            states = name and self.query(name, "select sync_state from pg_stat_replication where state = 'streaming' order by 1", check=False)
            return name if states and states.split() == ["async", "sync"] else None

        return wait("a leader has a synchronous and an asynchronous standby", poll)

    def query(self, pod, statement, host="127.0.0.1", **options):
        psql = 'PGPASSWORD=$PATRONI_SUPERUSER_PASSWORD psql --host "$0" -Atc "$1"'
        return self.cluster.kubectl("exec", pod, "--", "sh", "-c", psql, host, statement, **options)

    def committed(self):
        return set(self.cluster.kubectl("logs", "writer").split())

    def until_writes_continue(self):
        count = len(self.committed())
        wait("the client commits rows", lambda: len(self.committed()) > count + 50)

    def until_other_leader(self, previous):
        wait("another pod is the leader", lambda: self.cluster.get("endpoints", NAME)["metadata"]["annotations"].get("leader") not in (None, previous))
        self.until_writes_continue()


def test(cluster):
    files = upstream.repository("patroni/patroni") / "kubernetes"
    cluster.build("patroni", IMAGE, [files / "entrypoint.sh"])
    cluster.kubectl("apply", "-f", files / "patroni_k8s.yaml")
    cluster.kubectl("rollout", "status", f"statefulset/{NAME}", "--timeout=5m")
    cluster.kubectl("exec", f"{NAME}-0", "--", "patronictl", "edit-config", "--force", "--set=synchronous_mode=true", "--set=synchronous_mode_strict=true")
    patroni = Patroni(cluster)
    leader = patroni.leader()
    patroni.query(leader, "create table rows (id int primary key)")
    password = cluster.kubectl("get", "secret", NAME, "-o", 'go-template={{index .data "superuser-password" | base64decode}}')
    cluster.kubectl("run", "writer", "--image=patroni", "--image-pull-policy=IfNotPresent",
                    f"--env=PGPASSWORD={password}", "--command", "--", "python3", "-c", WRITER)
    cluster.kubectl("wait", "pod/writer", "--for=condition=Ready", "--timeout=2m")
    patroni.until_writes_continue()

    cluster.kubectl("delete", "pod", leader)
    patroni.until_other_leader(leader)
    leader = patroni.leader()

    # The client may be on the drained node. Its log must remain.
    node = cluster.get("pod", leader)["spec"]["nodeName"]
    cluster.kubectl("drain", node, "--pod-selector=application=patroni", "--delete-emptydir-data", "--timeout=3m")
    patroni.until_other_leader(leader)
    leader = patroni.leader()

    committed = patroni.committed()
    lost = committed - set(patroni.query(leader, "select id from rows").split())
    assert not lost, f"lost rows: {sorted(lost)}"
    wait("the Service for the label role=replica leads to a standby",
         lambda: patroni.query(leader, "select pg_is_in_recovery()", f"{NAME}-repl", check=False) == "t\n")
    return f"{len(committed)} committed rows survived two failovers"
