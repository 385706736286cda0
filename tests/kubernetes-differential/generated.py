"""The suites whose requests are generated: sequences of patches, and the fixtures with one field changed."""

import copy
import random

MANAGERS = ("alice", "bob", "carol")
STEPS = 12
REMOVED = object()


def paths(value, path=()):
    """Yields the path and the value of everything below a value."""
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, child in children:
        yield (*path, key), child
        yield from paths(child, (*path, key))


def changed(item, path, value):
    parent = item = copy.deepcopy(item)
    for key in path[:-1]:
        parent = parent[key]
    if value is REMOVED:
        del parent[path[-1]]
    else:
        parent[path[-1]] = value
    return item


def replacements(value):
    """Returns values that are likely to be invalid in the place of this one."""
    if isinstance(value, bool):
        return [REMOVED, not value]
    if isinstance(value, int):
        return [REMOVED, -1, 0, 70000, "x"]
    if isinstance(value, str):
        return [REMOVED, "", "Not valid!", "../x", "other"]
    return [REMOVED, [], value + value[:1]] if isinstance(value, list) else [REMOVED, {}, "x"]


def variants(both, choices):
    """Yields each fixture with its variants, as pairs of a label and an object."""
    sample = random.Random(both.options.seed)
    for item in both.fixtures():
        found = [(path, new) for path, old in paths(item) for new in choices(old) if path[0] not in ("apiVersion", "kind") and new != old]
        is_selected = item["kind"] in (both.options.kind or [item["kind"]])
        yield item, [(f"{item['kind']} {'.'.join(map(str, path))} {'removed' if new is REMOVED else f'= {new!r:.30}'}", changed(item, path, new))
                     for path, new in found if is_selected and sample.random() < both.options.share]


def creations(both):
    for item, cases in variants(both, replacements):
        for label, variant in cases:
            both.send(label, "POST", f"{both.collection(item)}?dryRun=All", variant)
        both.create(item)


def updates(both):
    """Finds the immutable fields."""
    def choices(value):
        return [REMOVED, not value if isinstance(value, bool) else value + 1 if isinstance(value, int) else "other" if isinstance(value, str) else value]

    for item, cases in variants(both, choices):
        if not both.create(item):
            continue
        for label, variant in cases:
            def versioned(server):
                version = server.get(both.path(item))["metadata"]["resourceVersion"]
                return {**variant, "metadata": {**variant.get("metadata", {}), "resourceVersion": version}}
            both.send(label, "PUT", f"{both.path(item)}?dryRun=All", versioned)


class Generator(random.Random):
    """Generates objects from few values, so that the managers often write the same fields."""

    def some(self, **fields):
        return {key: value for key, value in fields.items() if self.random() < 0.5}

    def several(self, values):
        return self.sample(list(values), self.randint(1, min(3, len(values))))

    def strings(self):
        return {key: self.choice("12") for key in self.several("abc")}

    def container(self, name):
        return {"name": name, "image": self.choice(["a:1", "a:2"]), **self.some(
            args=self.several("xyz"),
            env=[{"name": name, "value": self.choice("12")} for name in self.several("ABCD")],
            ports=[{"containerPort": port, **self.some(protocol=self.choice(["TCP", "UDP"]))} for port in self.several([53, 80, 81])],
            resources={"requests": self.some(cpu=self.choice([0.5, "500m", 1]), memory=self.choice(["1Gi", "1024Mi", "64Mi"]))},
        )}

    def spec(self, kind):
        if kind == "Deployment":
            pod = {"containers": [self.container(name) for name in self.several("abc")], **self.some(
                volumes=[{"name": name, **self.choice([{"emptyDir": {}}, {"configMap": {"name": "c"}}])} for name in self.several("uv")],
                tolerations=[{"key": key, "operator": "Exists"} for key in self.several("ab")],
                nodeSelector=self.strings(),
            )}
            strategy = self.choice([{"type": "RollingUpdate"}, {"rollingUpdate": {"maxSurge": self.choice([1, "50%"])}}, {"type": "Recreate"}])
            return {"selector": {"matchLabels": {"app": "a"}}, "template": {"metadata": {"labels": {"app": "a"}}, "spec": pod},
                    **self.some(replicas=self.randint(0, 2), minReadySeconds=self.randint(0, 1), strategy=strategy)}
        if kind == "Service":
            ports = [{"name": f"p{port}", "port": port, **self.some(targetPort=self.choice([8080, "web"]))} for port in self.several([53, 80, 81])]
            return {"ports": ports, **self.some(selector=self.strings(), type=self.choice(["ClusterIP", "NodePort"]))}
        return {"size": self.randint(1, 3), **self.some(
            color=self.choice(["red", "blue"]), tags=self.several("abcd"), steps=self.several("abc"), settings=self.strings(),
            selector=self.strings(), free=self.some(a=self.strings(), b=self.several("ab"), c=1),
            parts=[{"name": name, **self.some(count=self.randint(1, 2), note=self.choice("ab"))} for name in self.several("abcd")],
        )}

    def object(self, base):
        metadata = self.some(labels=self.strings(), annotations=self.strings(), finalizers=[f"example.com/{name}" for name in self.several("abc")])
        content = self.some(data=self.strings()) if base["kind"] == "ConfigMap" else {"spec": self.spec(base["kind"])}
        return {**base, "metadata": {**base["metadata"], **metadata}, **content}

    def patch(self, base, is_strategic):
        """Returns part of an object, with deletions and directives."""
        patch = self.object(base)
        for _ in range(self.randint(0, 3)):
            candidates = [(path, value) for path, value in paths(patch) if len(path) > 1 and path[-1] != "name" and "$" not in str(path)]
            if not candidates:
                break
            path, value = self.choice(candidates)
            options = [REMOVED] if isinstance(path[-1], int) else [REMOVED, None]
            if is_strategic and isinstance(value, dict):
                options += [{**value, "$patch": "delete" if isinstance(path[-1], int) else "replace"}, {**value, "$retainKeys": list(value)}]
            if is_strategic and isinstance(value, list) and path[-1] in ("containers", "env", "volumes"):
                order = [{"name": one["name"]} for one in value if "name" in one and "$patch" not in one]
                order.insert(self.randint(0, len(order)), {"name": self.choice("abAB")})
                if len({one["name"] for one in order}) == len(order):
                    patch = changed(patch, (*path[:-1], f"$setElementOrder/{path[-1]}"), order)
                options = [value, value + [{"$patch": "replace"}]]
            if is_strategic and path[-1] == "finalizers" and value:
                patch, options = changed(patch, ("metadata", "$deleteFromPrimitiveList/finalizers"), value), [REMOVED]
            patch = changed(patch, path, self.choice(options))
        return patch

    def operations(self, base):
        """Returns a JSON patch with the paths of another object, some of which do not exist."""
        found = [("/" + "/".join(map(str, path)), value) for path, value in paths(self.object(base)) if 1 < len(path) and path != ("metadata", "name")]
        chosen = self.sample(found, min(len(found), self.randint(1, 2)))
        return [{"op": self.choice(["add", "add", "replace", "remove", "test"]), "path": path, "value": value} for path, value in chosen]

    def request(self, base):
        """Returns a method, a suffix of the URL and a body."""
        method, query = self.choice(["apply"] * 4 + ["strategic", "strategic", "merge", "json", "PUT", "scale"]), f"?fieldManager={self.choice(MANAGERS)}"
        force = self.choice(["", "&force=true"])
        if method == "scale" and base["kind"] in ("Deployment", "Widget"):
            scale = {**base, "apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": self.randint(1, 3)}}
            return self.choice([("merge", f"/scale{query}", scale), ("apply", f"/scale{query}{force}", scale)])
        if method in ("apply", "scale"):
            return "apply", query + force, self.object(base)
        if method in ("strategic", "merge"):
            method = "merge" if base["kind"] == "Widget" else method
            return method, query, self.patch(base, method == "strategic")
        return method, query, self.operations(base) if method == "json" else self.object(base)


def patches(both):
    """A sequence ends at its first difference, after which the objects may differ."""
    fixtures = {item["kind"]: item for item in both.fixtures()}
    both.create(fixtures["CustomResourceDefinition"])
    for seed in range(both.options.seed, both.options.seed + both.options.sequences):
        generator, kind = Generator(seed), ("Deployment", "Widget", "Deployment", "Service", "ConfigMap")[seed % 5]
        base = {"apiVersion": fixtures[kind]["apiVersion"], "kind": kind, "metadata": {"name": f"s{seed}"}}
        path = both.path(base)
        for step in range(STEPS):
            method, suffix, body = generator.request(base) if step else ("apply", "?fieldManager=alice", generator.object(base))
            responses = both.send(f"seed {seed} step {step} {kind} {method} {suffix}", method, path + suffix, body)
            if both.outcome == "different" or len({response.code < 400 for response in responses}) > 1:
                break
        both.prepare("merge", path, {"metadata": {"finalizers": None}})
        both.prepare("DELETE", path)
