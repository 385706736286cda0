"""rsyslog, as a DaemonSet that mounts only /var/log, collects every line of a pod and of a Compose replica once, with their metadata.

The writers restart and their logs are rotated meanwhile. The rules that parse file names are those built into mmkubernetes.
"""

import collections
import json

import cluster as base
import upstream
from cluster import wait

# The setup in the manual of mmkubernetes, with an output that leaves out the padding of the lines.
CONFIGURATION = r"""
global(workDirectory="/tmp")
module(load="imfile")
module(load="mmkubernetes" tls.cacert="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
       tokenfile="/var/run/secrets/kubernetes.io/serviceaccount/token")
input(type="imfile" file="/var/log/containers/*.log" tag="kubernetes" addmetadata="on")
action(type="mmkubernetes")
template(name="line" type="string"
         string="%msg:F,32:4% %$!kubernetes!namespace_name% %$!kubernetes!pod_id% %$!kubernetes!container_name% %$!docker!container_id%\n")
if $msg contains " stdout F line-" then action(type="omfile" file="/tmp/lines" template="line")
"""
SHIPPER = """\
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: rsyslog}
spec:
  selector: {matchLabels: {app: rsyslog}}
  template:
    metadata: {labels: {app: rsyslog}}
    spec:
      serviceAccountName: rsyslog
      containers: [{name: rsyslog, image: "rsyslog:8", volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}]}]
      volumes: [{name: log, hostPath: {path: /var/log}}]
"""
RUNS = 3
# Lines of 4 KB: 12 MB in a run, which is more than a file holds.
LINES = 3000
WRITER = f"""\
echo >>/state/runs
run=$(wc -l </state/runs)
for line in $(seq {LINES}); do
    printf 'line-%d-%d %04000d\\n' "$run" "$line" 0
    [ $((line % 100)) != 0 ] || sleep 0.3
done
[ "$run" = {RUNS} ] && exec sleep infinity
"""
POD = """\
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  containers: [{name: main, image: "writer:1", volumeMounts: [{name: state, mountPath: /state}]}]
  volumes: [{name: state, emptyDir: {}}]
"""
PROJECT = """\
name: shop
services:
  writer: {image: "writer:1", restart: always, volumes: ["state:/state"]}
volumes: {state: {}}
"""


class Cluster(base.Cluster):
    AGENTS = ("h2",)

    @staticmethod
    def root_file_system():
        return upstream.debian_archive("rsyslog", "rsyslog-kubernetes", lambda root: None)


def install_shipper(cluster):
    cluster.build("rsyslog:8", 'COPY rsyslog.conf /etc/\nCMD ["rsyslogd", "-n"]', [cluster.write("rsyslog.conf", CONFIGURATION)])
    cluster.kubectl("create", "serviceaccount", "rsyslog")
    cluster.kubectl("create", "clusterrole", "rsyslog", "--verb=get", "--resource=pods,namespaces")
    cluster.kubectl("create", "clusterrolebinding", "rsyslog", "--clusterrole=rsyslog", "--serviceaccount=default:rsyslog")
    cluster.kubectl("apply", "-f", cluster.write("shipper.yaml", SHIPPER))
    cluster.kubectl("rollout", "status", "daemonset/rsyslog", "--timeout=5m")


def check(cluster, pod, collected):
    namespace, name, uid = (pod["metadata"][key] for key in ("namespace", "name", "uid"))
    [status] = pod["status"]["containerStatuses"]
    own = [fields for fields in collected if fields[1:4] == [namespace, uid, status["name"]]]
    counts = collections.Counter(fields[0] for fields in own)
    expected = [f"line-{run + 1}-{line + 1}" for run in range(RUNS) for line in range(LINES)]
    wrong = [(line, counts[line]) for line in expected if counts[line] != 1]
    assert not wrong, f"{len(wrong)} lines of {namespace}/{name} were not collected once: {wrong[:5]}"
    files = cluster.lab.run("h2", ["ls", f"/var/log/pods/{namespace}_{name}_{uid}/{status['name']}"])
    assert f"{RUNS - 1}.log.2" in files, files
    # rsyslog 8.2302 reports an earlier container ID after a restart, so the links are checked instead.
    for restarts, state in ((RUNS - 1, status), (RUNS - 2, status["lastState"]["terminated"])):
        link = f"/var/log/containers/{name}_{namespace}_{status['name']}-{state['containerID'].removeprefix('gantry://')}.log"
        target = cluster.lab.run("h2", ["readlink", link])
        assert target.strip().endswith(f"/{restarts}.log"), (link, target)


def test(cluster):
    install_shipper(cluster)
    cluster.build("writer:1", 'COPY writer /\nCMD ["sh", "/writer"]', [cluster.write("writer", WRITER)])
    cluster.kubectl("apply", "-f", cluster.write("pod.yaml", POD))
    cluster.call("h1", "compose", "-f", cluster.write("compose.yaml", PROJECT), "up", "--detach")

    def all_lines():
        text = cluster.kubectl("exec", "daemonset/rsyslog", "--", "cat", "/tmp/lines", check=False) or ""
        return text.count(f"line-{RUNS}-{LINES} ") >= 2 and [line.split(" ") for line in text.splitlines()]

    collected = wait("the last lines are collected", all_lines)
    [replica] = cluster.get("pods", "--namespace", "shop")["items"]
    for pod in (cluster.get("pod/writer"), replica):
        check(cluster, pod, collected)
    return f"{len(collected)} lines were collected once"
