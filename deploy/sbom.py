#!/usr/bin/env python3
"""Print a CycloneDX software bill of materials for the nightjar binary.

    deploy/sbom.py TARGET FEATURES

The list comes from `cargo tree`, which resolves features as the build does. `cargo metadata` would add the crates that
only tests and other workspace members use. The output depends only on the sources and on SOURCE_DATE_EPOCH.
"""

import json
import os
import re
import subprocess
import sys
import tomllib
import uuid
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

ROOT = Path(__file__).resolve().parent.parent
TREE_LINE = re.compile(r"(?P<depth>\d+)(?P<name>\S+) v(?P<version>[^ |]+)[^|]*\|(?P<license>[^|]*)\|")

Json = dict[str, Any]


def crate_tree(target: str, features: str) -> list[re.Match[str]]:
    """Return the linked crates in depth-first order. Build scripts and procedural macros are not part of the binary."""
    command = [os.environ.get("CARGO", "cargo"), "tree", "--locked", "--color=never", "--package=nightjar"]
    command += [f"--target={target}", f"--features={features}", "--edges=normal,no-proc-macro"]
    command += ["--prefix=depth", "--format={p}|{l}|"]
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode != 0:
        sys.exit(result.returncode)
    lines = result.stdout.splitlines()
    return [TREE_LINE.match(line) or sys.exit(f"unexpected output of cargo tree: {line}") for line in lines]


def component(crate: re.Match[str], checksum: str | None) -> Json:
    """Describe a crate. Only crates from the registry have a checksum."""
    name, version = crate["name"], crate["version"]
    described: Json = {"type": "library", "bom-ref": f"{name}@{version}", "name": name, "version": version}
    if crate["license"]:
        # Old manifests separate alternatives with a slash, which SPDX does not allow.
        described["licenses"] = [{"expression": re.sub(r" */ *", " OR ", crate["license"])}]
    # A package URL would make scanners mistake a crate of this workspace for a namesake on crates.io.
    if checksum:
        described["purl"] = f"pkg:cargo/{name}@{quote(version)}"
        described["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    return described


def chart_library() -> Json:
    """Describe uPlot, which the dashboard embeds. The header of its file has the version."""
    source = (ROOT / "src/admin/src/page/uPlot.esm.js").read_text(encoding="utf-8")
    version = (re.search(r"/uPlot \(v([\d.]+)\)", source) or sys.exit("uPlot.esm.js names no version"))[1]
    described: Json = {"type": "library", "bom-ref": f"npm:uplot@{version}", "name": "uplot", "version": version}
    return described | {"licenses": [{"expression": "MIT"}], "purl": f"pkg:npm/uplot@{version}"}


def bill_of_materials(target: str, features: str) -> Json:
    """Return the CycloneDX document."""
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text(encoding="utf-8"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    components: dict[str, Json] = {}
    dependencies: dict[str, set[str]] = {}
    ancestors: list[str] = []
    for crate in crate_tree(target, features):
        described = component(crate, checksums[crate["name"], crate["version"]])
        reference = described["bom-ref"]
        components[reference] = described
        dependencies.setdefault(reference, set())
        del ancestors[int(crate["depth"]) :]
        if ancestors:
            dependencies[ancestors[-1]].add(reference)
        ancestors.append(reference)

    library = chart_library()
    components[library["bom-ref"]] = library
    dependencies[library["bom-ref"]] = set()
    dependencies[ancestors[0]].add(library["bom-ref"])

    metadata: Json = {
        "component": components.pop(ancestors[0]) | {"type": "application"},
        "properties": [{"name": "cdx:rustc:sbom:target:triple", "value": target}],
    }
    if epoch := os.environ.get("SOURCE_DATE_EPOCH"):
        metadata["timestamp"] = datetime.fromtimestamp(int(epoch), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    content = {
        "metadata": metadata,
        "components": [components[reference] for reference in sorted(components)],
        "dependencies": [{"ref": user, "dependsOn": sorted(used)} for user, used in sorted(dependencies.items())],
    }
    serial_number = uuid.uuid5(uuid.NAMESPACE_OID, json.dumps(content)).urn
    return {"bomFormat": "CycloneDX", "specVersion": "1.5", "serialNumber": serial_number, "version": 1} | content


if __name__ == "__main__":
    match sys.argv[1:]:
        case [target_triple, feature_list]:
            print(json.dumps(bill_of_materials(target_triple, feature_list), indent=2))
        case _:
            sys.exit("usage: deploy/sbom.py TARGET FEATURES")
