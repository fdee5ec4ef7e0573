"""Check the schema and the contents of an SBOM. Run by sbom.sh."""

import json
import re
import sys
from pathlib import Path

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from license_expression import get_spdx_licensing

text = Path(sys.argv[1]).read_text(encoding="utf-8")
error = JsonStrictValidator(SchemaVersion.V1_5).validate_str(text)
assert error is None, error
assert not re.search(r'["( ]/|file:', text), "the SBOM contains a local path"

document = json.loads(text)
components = {component["name"]: component for component in document["components"]}
assert {"nightjar-store", "sled", "rustls", "aws-lc-sys"} <= components.keys()
assert not {"tempfile", "generator", "cc", "syn", "windows-sys"} & components.keys(), "these crates are not linked"
assert components["sled"]["purl"].startswith("pkg:cargo/sled@")
assert components["uplot"]["purl"].startswith("pkg:npm/uplot@")
assert "purl" not in components["nightjar-store"], "the crate does not come from crates.io"

described = [document["metadata"]["component"], *document["components"]]
references = {component["bom-ref"] for component in described}
assert {entry["ref"] for entry in document["dependencies"]} == references
assert all(set(entry["dependsOn"]) <= references for entry in document["dependencies"])
licensing = get_spdx_licensing()
for component in described:
    licensing.parse(component["licenses"][0]["expression"], validate=True)
print(f"the SBOM is valid and lists {len(document['components'])} components")
