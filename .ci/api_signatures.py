"""Compares the types in two versions of the public Rust API, which cargo-semver-checks does not do.

Usage: api_signatures.py OLD NEW, where each directory holds the rustdoc JSON of all crates.

A released type and its internal counterpart have the same name, so a changed import is enough to break a signature.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# Marks a type that has no public path. Programs can still use its values.
UNNAMED = "(unnamed)"
# Members are compared as items of their own, and the other keys do not affect a signature.
IGNORED_KEYS = {"impls", "implementations", "items", "variants", "has_body", "is_const", "const", "value", "expr"}


def kind_of(item: Json) -> tuple[str, Any]:
    return next(iter(item["inner"].items()))


def is_hidden(item: Json) -> bool:
    return "doc(hidden)" in json.dumps(item["attrs"])


def definition(crate: Json, item_id: int) -> str:
    return "::".join(crate["paths"][str(item_id)]["path"])


def exports(crate: Json, module: Json, prefix: str, hidden: bool) -> Iterator[tuple[str, int, bool]]:
    """Yields the path and ID of each public item below `module`, and whether it is hidden."""
    for item_id in module["inner"]["module"]["items"]:
        item = crate["index"][str(item_id)]
        if item["visibility"] != "public":
            continue
        use = item["inner"].get("use") or {"id": item_id, "name": item["name"], "is_glob": False}
        target = crate["index"].get(str(use["id"]), item)
        path = prefix if use["is_glob"] else f"{prefix}::{use['name']}"
        hides = hidden or is_hidden(item) or is_hidden(target)
        if "module" in target["inner"]:
            yield from exports(crate, target, path, hides)
        else:
            yield path, use["id"], hides


def member_ids(kind: str, inner: Any) -> list[int]:
    """The fields, variants or trait items of an item."""
    if kind in ("struct", "variant") and isinstance(inner["kind"], dict):
        shape = next(iter(inner["kind"].values()))
        return [field for field in (shape if isinstance(shape, list) else shape["fields"]) if field is not None]
    return inner["variants"] if kind == "enum" else inner["items"] if kind == "trait" else []


class Api:
    """The signature of each visible item, by public path."""

    def __init__(self, directory: Path) -> None:
        crates = [json.loads(path.read_text()) for path in sorted(directory.glob("nightjar*.json"))]
        self.signatures: dict[str, str] = {}
        self.exhaustive: set[str] = set()
        self.names: dict[str, str] = {}
        self.pending: list[tuple[Json, str, int]] = []
        for crate in crates:
            root = crate["index"][str(crate["root"])]
            for path, item_id, hidden in sorted(exports(crate, root, root["name"], False), key=lambda of: (of[2], of[0])):
                if str(item_id) in crate["index"]:
                    self.names.setdefault(definition(crate, item_id), path)
                if not hidden:
                    self.pending.append((crate, path, item_id))
        while self.pending:
            crate, path, item_id = self.pending.pop()
            if item := crate["index"].get(str(item_id)):
                self.add(crate, path, item)
            else:
                self.signatures[f"use {path}"] = self.name(crate, item_id)

    def name(self, crate: Json, item_id: int) -> str:
        """A name that stays the same when the item moves to another private module."""
        path = definition(crate, item_id)
        if path in self.names or not path.startswith("nightjar"):
            return self.names.get(path, path)
        parts = path.split("::")
        return f"{parts[0]}::{UNNAMED}::{parts[-1]}"

    def normalize(self, crate: Json, value: Any, follow: bool = True) -> Any:
        """Replaces IDs with names, and removes parameter names. `follow` also queues the unnamed types in `value`."""
        if isinstance(value, list):
            return [self.normalize(crate, part, follow) for part in value]
        if not isinstance(value, dict):
            return value
        if "id" in value and "path" in value:
            name = self.name(crate, value["id"])
            if follow and UNNAMED in name:
                self.pending.append((crate, name, value["id"]))
            return [name, self.normalize(crate, value["args"], follow)]
        if "is_c_variadic" in value:
            value = {**value, "inputs": [parameter for _, parameter in value["inputs"]]}
        return {key: self.normalize(crate, part, follow) for key, part in value.items()}

    def add(self, crate: Json, path: str, item: Json) -> None:
        kind, inner = kind_of(item)
        key = f"{kind} {path}"
        if key in self.signatures or is_hidden(item):
            return
        own = inner
        if isinstance(inner, dict):
            own = {name: part for name, part in inner.items() if name != "kind" and name not in IGNORED_KEYS}
        self.signatures[key] = json.dumps(self.normalize(crate, own))

        members = [crate["index"][str(member)] for member in member_ids(kind, inner)]
        public = [member for member in members if kind != "struct" or member["visibility"] == "public"]
        if kind in ("struct", "enum"):
            if len(public) == len(members) and "non_exhaustive" not in item["attrs"]:
                self.exhaustive.add(key)
            for block in (crate["index"][str(block)]["inner"]["impl"] for block in inner["impls"]):
                if block["trait"] is None:
                    methods = (crate["index"][str(method)] for method in block["items"])
                    public.extend(method for method in methods if method["visibility"] == "public")
                elif not block["is_synthetic"] and block["blanket_impl"] is None:
                    header = json.dumps(self.normalize(crate, [block["trait"], block["for"]], follow=False))
                    if UNNAMED not in header and "::internal::" not in header:
                        self.signatures[f"impl {header}"] = ""
        for member in public:
            self.add(crate, f"{path}::{member['name']}", member)


def errors(old: Api, new: Api) -> Iterator[str]:
    for item, signature in sorted(old.signatures.items()):
        if item not in new.signatures:
            yield f"{item} was removed or hidden: keep it in compat.rs"
        elif new.signatures[item] != signature:
            yield f"{item} has changed: keep it in compat.rs\n  old: {signature}\n  new: {new.signatures[item]}"
    for item in sorted(new.signatures.keys() - old.signatures.keys()):
        if "::internal::" in new.signatures[item]:
            yield f"{item} exposes an internal type: add #[doc(hidden)]"
        elif item in new.exhaustive:
            yield f"{item} is new: add #[non_exhaustive], or move it to `internal`"


def main() -> int:
    old = Api(Path(sys.argv[1]))
    new = Api(Path(sys.argv[2]))
    for item in sorted(new.signatures.keys() - old.signatures.keys()):
        print(f"new public item: {item}")
    found = list(errors(old, new)) if old.signatures else [f"{sys.argv[1]} describes no public items"]
    for error in found:
        print(f"error: {error}", file=sys.stderr)
    print(f"compared {len(old.signatures)} signatures")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
