"""Writes the results of a benchmark as JSON, which `tests/bench/report` reads."""

import json
import pathlib


def add_option(parser):
    parser.add_argument("--json", metavar="FILE", type=pathlib.Path, help="also write the results to FILE")


def save(path, figures, versions=()):
    """Writes `{system: {name: value}}` and the versions of the programs, unless `path` is None. Times are in seconds, sizes in MiB."""
    if path:
        path.write_text(json.dumps({"figures": figures, "versions": list(versions)}, indent=2) + "\n")
