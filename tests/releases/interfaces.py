"""Compares the protocol and the JSON output with those of a release. Additions are allowed."""

import collections
import re

from lab import ROOT, Failed

# One line for each field, enum value and method. The test `compatibility` keeps it equal to the binary's descriptors.
SCHEMA = ROOT / "crates/api/proto/tests/golden/schema.txt"


def stable_methods():
    """Yields names such as `gantry.api.v1.Cluster/ListTokens`."""
    for file in sorted(ROOT.glob("proto/gantry/api/v1/*.proto")):
        for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", file.read_text(), re.M | re.S):
            for method in re.findall(r"rpc (\w+).*// Stable\.", body):
                yield f"gantry.api.v1.{service}/{method}"


def stable_schema():
    """Returns the lines of the stable methods, and of every type that they reach."""
    definitions = collections.defaultdict(list)
    for line in SCHEMA.read_text().splitlines():
        definitions[re.match(r"[^ (]+", line)[0]].append(line)
    pending = list(stable_methods())
    missing = set(pending) - set(definitions)
    if missing:
        raise Failed(f"{SCHEMA} lacks {sorted(missing)}; run `UPDATE_EXPECT=1 tests/run golden`")
    lines = set()
    while pending:
        for line in definitions.pop(pending.pop(), []):
            lines.add(line)
            pending += re.findall(r"\.(gantry\.[\w.]+)", line)
    return lines


def json_differences(recorded, current, path):
    """Yields each key that is gone or has another type. Only names and specs must also keep their values; a status may change."""
    if recorded is None:
        return
    if json_type(recorded) != json_type(current):
        yield f"{path}: was {recorded!r}, is {current!r}"
    elif isinstance(recorded, dict):
        for key, value in recorded.items():
            if key in current:
                yield from json_differences(value, current[key], f"{path}.{key}")
            else:
                yield f"{path}.{key}: is missing"
    elif isinstance(recorded, list):
        for item in recorded:
            candidates = (list(json_differences(item, candidate, f"{path}[]")) for candidate in current)
            yield from min(candidates, key=len, default=[f"{path}: is empty"])
    elif recorded != current and (".spec." in path or path.endswith(".name")):
        yield f"{path}: was {recorded!r}, is {current!r}"


def json_type(value):
    return float if type(value) is int else type(value)
