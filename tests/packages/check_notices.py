"""Checks a release's SBOM with CycloneDX's own validator, and that each of its components has a licence text."""

import json
import sys
from pathlib import Path

from cyclonedx.schema import SchemaVersion
from cyclonedx.spdx import is_expression
from cyclonedx.validation.json import JsonStrictValidator

release = Path(sys.argv[1])
sbom = (release / "gantry.cdx.json").read_text()
licenses = (release / "THIRD-PARTY-LICENSES.txt").read_text()
error = JsonStrictValidator(SchemaVersion.V1_6).validate_str(sbom)
assert error is None, error

components = json.loads(sbom)["components"]
for component in components:
    # The parser does not know the operator "+" of SPDX.
    assert is_expression(component["licenses"][0]["expression"].replace("+", "")), component
    assert f"\n{component['name']} {component['version']} (" in licenses, component
names = {component["name"] for component in components}
missing = {"tokio", "openraft", "rocksdb", "jemalloc", "aws-lc", "react", "@xterm/xterm"} - names
assert not missing, missing
not_shipped = {"proptest", "bindgen", "vite"} & names
assert not not_shipped, not_shipped
