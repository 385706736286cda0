"""The suites whose requests are written out."""

import copy
import re

import yaml

from comparison import FIXTURES, Response, load

TABLE = {"Accept": "application/json;as=Table;g=meta.k8s.io;v=v1"}
METADATA = {"Accept": "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}
SELECTORS = [
    "", "tier", "!tier", "tier=a", "tier==a", "tier!=a", "tier in (a,b)", "tier notin (a)", "tier=a,n>2", "n<3", "tier=", " tier = a ",
    "tier in ()", "tier in (a,)", "tier in a", "tier=a,", "=a", "tier=a b", "n>x", "!tier=a", "-=a", "tier=-", "a/b/c",
]
FIELD_SELECTORS = [
    "metadata.name=c1", "metadata.name==c1", "metadata.name!=c1", "metadata.name!=c1,metadata.name!=c2", "metadata.namespace=x",
    "metadata.name=", "metadata.name", "data.a=b", "metadata.name=a=b", r"metadata.name=a\,b", ",",
]


def config_map(name, **metadata):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, **metadata}, "data": {"a": "b"}}


def manifests(both):
    """Creates, reads, replaces and applies every object. A file has a namespace of its own."""
    directories = [FIXTURES, *both.options.directories]
    for file in sorted(file for directory in directories for file in directory.rglob("*.y*ml")):
        try:
            items = [item for item in load(file) if isinstance(item, dict) and {"apiVersion", "kind", "metadata"} <= item.keys()]
        except yaml.YAMLError:
            print(f"skipped {file}: not YAML")
            continue
        with both.new_namespace():
            for item in items:
                item["metadata"].pop("namespace", None)
                if "name" not in item["metadata"] or not both.create(item, file.name):
                    continue
                label, path = f"{file.name} {item['kind']}", both.path(item)
                both.send(f"{label} get", "GET", path)
                both.send(f"{label} create again", "POST", both.collection(item), item)
                both.send(f"{label} apply", "apply", f"{path}?fieldManager=a", item)
                both.send(f"{label} label", "merge", path, {"metadata": {"labels": {"x": "y"}, "annotations": {"x": "y"}}})
                both.send(f"{label} replace", "PUT", f"{path}?dryRun=All", item)
                both.send(f"{label} delete", "DELETE", f"{path}?dryRun=All")


def requests(both):
    """Sends the requests in requests.txt."""
    for item in both.fixtures():
        both.create(item)
    for line in FIXTURES.with_name("requests.txt").read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        method, path, *body = line.split(" ", 2)
        method, _, content_type = method.partition(":")
        path = path.replace("~", f"namespaces/{both.namespace}")
        body = body[0].replace("\\n", "\n").encode() if body else None
        both.send(line[:200], method, path, body, {"Content-Type": content_type} if content_type else None)


def lists(both):
    path = both.collection(config_map(""))
    for index, tier in enumerate(["a", "b", "a", "", "c", "a", None]):
        both.create(config_map(f"c{index}", labels={"own": "", "n": str(index), **({} if tier is None else {"tier": tier})}))
    for selector in SELECTORS:
        both.send(f"labels {selector!r}", "GET", f"{path}?labelSelector=own{',' * bool(selector)}{selector}")
    for selector in FIELD_SELECTORS:
        both.send(f"fields {selector!r}", "GET", f"{path}?labelSelector=own&fieldSelector={selector}")
    both.send("metadata", "GET", f"{path}?labelSelector=own", headers=METADATA)
    for name in "abcde":
        both.create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {"odd": str(name in "ace")}}})
    secrets = f"/api/v1/namespaces/{both.namespace}/secrets"
    for number, query in enumerate(["limit=2", "limit=6", "limit=1", "limit=2&labelSelector=odd=True", "limit=0", "limit=-1"]):
        tokens = dict.fromkeys(both.servers, "")
        for page in range(20):
            pages = both.send(f"{query}, page {page}", "GET", lambda server: f"{secrets}?{query}&continue={tokens[server]}")
            tokens = {server: one.body["metadata"].get("continue") for server, one in zip(both.servers, pages)}
            if page == 0:  # The later pages must not show this.
                both.prepare("POST", secrets, {"metadata": {"name": f"z{number}"}})
            if not all(tokens.values()):
                break
    versions = {server: server.get(secrets)["metadata"]["resourceVersion"] for server in both.servers}
    both.prepare("DELETE", f"{secrets}/a")
    for match in ("Exact", "NotOlderThan", "", "Other"):
        both.send(f"match {match!r}", "GET", lambda server: f"{secrets}?resourceVersion={versions[server]}&resourceVersionMatch={match}")


def tables(both):
    """Compares the columns, and the cells other than times and allocated values."""
    def view(table):
        names = [column["name"] for column in table["columnDefinitions"]]
        columns = [{**column, "description": ""} for column in table["columnDefinitions"]]
        # kube-apiserver sends one cell more than it has columns for an IPAddress.
        rows = [{name: re.sub(r"^(\d+[smhdy])+$|^\d+\.\d+\.\d+\.\d+$|:3\d{4}", "<masked>", cell) if isinstance(cell, str) else cell
                 for name, cell in zip(names, row["cells"])} for row in table["rows"]]
        objects = [row["object"] and (row["object"]["kind"], row["object"]["metadata"]["name"]) for row in table["rows"]]
        return {"kind": table["kind"], "columns": columns, "rows": rows, "objects": objects}

    for item in both.fixtures():
        if both.create(item):
            both.send(f"{item['kind']} table", "GET", both.path(item), headers=TABLE, view=view)
            selected = f"{both.collection(item)}?includeObject=None&fieldSelector=metadata.name={item['metadata']['name']}"
            both.send(f"{item['kind']} table", "GET", selected, headers=TABLE, view=view)


def deletion(both):
    """Deletes an owner with two dependents, one of which has a finalizer."""
    path, release = both.collection(config_map("")), {"metadata": {"finalizers": None}}
    for policy in ("Background", "Foreground", "Orphan"):
        owner, free, held = (f"{policy.lower()}-{role}" for role in ("owner", "free", "held"))
        both.create(config_map(owner))
        for name, finalizers in ((free, []), (held, ["example.com/hold"])):
            def dependent(server):
                uid = server.get(f"{path}/{owner}")["metadata"]["uid"]
                reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid, "blockOwnerDeletion": True}
                return config_map(name, finalizers=finalizers, ownerReferences=[reference])
            both.send(f"{name} create", "POST", path, dependent)
        both.send(f"{policy} delete", "DELETE", f"{path}/{owner}", {"propagationPolicy": policy})
        if policy == "Orphan":
            both.wait(f"{path}/{owner}", lambda response: response.code == 404)
        else:
            both.wait(f"{path}/{free}", lambda response: response.code == 404)
            both.wait(f"{path}/{held}", lambda response: "deletionTimestamp" in response.body["metadata"])
        for name in (owner, free, held):
            both.send(f"{name} get", "GET", f"{path}/{name}")
        both.send(f"{held} add finalizer", "strategic", f"{path}/{held}", {"metadata": {"finalizers": ["example.com/more"]}})
        both.send(f"{held} delete", "DELETE", f"{path}/{held}")
        both.send(f"{held} create again", "POST", path, config_map(held))
        both.send(f"{held} release", "merge", f"{path}/{held}", release)
        both.send(f"{held} get", "GET", f"{path}/{held}")
        both.wait(f"{path}/{owner}", lambda response: response.code == 404)
    for index in range(3):
        both.create(config_map(f"many-{index}", labels={"many": ""}, finalizers=["example.com/hold"] * (index == 1)))
    both.send("collection", "DELETE", f"{path}?labelSelector=many")
    both.send("collection afterwards", "GET", f"{path}?labelSelector=many")
    both.send("namespace", "DELETE", f"/api/v1/namespaces/{both.namespace}")
    both.send("create in a terminating namespace", "POST", path, config_map("late"))
    both.send("release", "merge", f"{path}/many-1", release)
    both.wait(f"/api/v1/namespaces/{both.namespace}", lambda response: response.code == 404)
    both.send("create in a deleted namespace", "POST", path, config_map("late"))


def watches(both):
    """Makes changes, then replays them from the version before."""
    fixtures = {item["kind"]: item for item in both.fixtures()}
    both.create(fixtures["CustomResourceDefinition"])
    for kind in ("ConfigMap", "Secret", "Widget", "Lease", "Service"):
        item = copy.deepcopy(fixtures[kind])
        item["metadata"].update(labels={"own": "", "tier": "a"}, finalizers=["example.com/hold"])
        collection, path = both.collection(item), both.path(item)
        versions = {server: server.get(collection)["metadata"]["resourceVersion"] for server in both.servers}
        both.create(item)
        for query in ("", "&resourceVersion=0"):
            both.send(f"{kind} initial{query}", "GET", f"{collection}?watch=1&timeoutSeconds=1&labelSelector=own{query}")
        for tier in "aabbca":
            before = [server.get(path)["metadata"]["resourceVersion"] for server in both.servers]
            after = [one.body["metadata"]["resourceVersion"] for one in both.prepare("merge", path, {"metadata": {"labels": {"tier": tier}}})]
            both.record(f"{kind} version changes", *(Response(200, old != new, []) for old, new in zip(before, after)))
        both.prepare("DELETE", path)
        both.prepare("merge", path, {"metadata": {"finalizers": None}})
        for query in ("labelSelector=own", "labelSelector=tier=a", f"fieldSelector=metadata.name={item['metadata']['name']}"):
            both.send(f"{kind} {query}", "GET", lambda server: f"{collection}?watch=1&timeoutSeconds=1&{query}&resourceVersion={versions[server]}")
