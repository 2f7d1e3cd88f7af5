#!/usr/bin/env python3
"""Usage: notices.py ZIG OUT

Writes THIRD-PARTY-NOTICES and sbom.cdx.json to the directory OUT. ZIG is Zig's directory. release.sh runs this in a copy of the
source, after cargo-cyclonedx.

The notices are the crates' own files. cargo-about reports only the licence that a manifest declares, and so misses NOTICE files
and the licences of bundled C code.
"""

import html
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

LICENCE_FILE = re.compile(r"(licen[cs]e|unlicense|copying|copyright|notice)(?!.*\.(rs|py|sh)$)", re.IGNORECASE)
PLUGINS = [*sorted(manifest.parent for manifest in Path("plugins").glob("*/plugin.toml")), Path("plugin-sdk/js/engine")]
BUILDS = [(Path("node"), f"{cpu}-unknown-linux-gnu") for cpu in ["x86_64", "aarch64"]]
BUILDS += [(plugin, "wasm32-unknown-unknown") for plugin in PLUGINS]

Json = dict[str, Any]


def output(command: str, directory: Path = Path()) -> str:
    return subprocess.check_output(command.split(), cwd=directory, text=True)


def licence_files(directory: Path) -> list[Path]:
    return sorted(file for file in directory.rglob("*") if LICENCE_FILE.match(file.name) and file.is_file())


def linked_crates() -> dict[str, Json]:
    """By Cargo's ID. Only `cargo tree` leaves out the features that other packages of a workspace turn on."""
    crates: dict[str, Json] = {}
    for directory, target in BUILDS:
        tree = output(f"cargo tree --frozen --edges=normal,no-proc-macro --prefix=none --target={target}", directory)
        linked = re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE)
        packages = json.loads(output("cargo metadata --frozen --format-version=1", directory))["packages"]
        crates |= {package["id"]: package for package in packages if (package["name"], package["version"]) in linked}
    return dict(sorted(crates.items()))


def other_parts(zig: Path) -> list[tuple[Json, list[Path]]]:
    """The parts of the binary that are no crates, each as a component of the SBOM with its licence files."""

    def part(name: str, licence: str, **fields: str) -> Json:
        return {"type": "library", "bom-ref": name, "name": name, "licenses": [{"expression": licence}], **fields}

    rust, vendor = Path(output("rustc --print sysroot").strip(), "share/doc/rust"), Path("node/console/vendor")
    rust_files = [rust / "COPYRIGHT-library.html", *(rust / f"licenses/{name}.txt" for name in ["MIT", "Apache-2.0", "Unicode-3.0"])]
    parts = [
        (part("rust-std", "(MIT OR Apache-2.0) AND Unicode-3.0", version=output("rustc --version").split()[1]), rust_files),
        (part("zig-compiler-rt", "MIT"), [zig / "LICENSE"]),
        (part("llvm-libunwind", "Apache-2.0 WITH LLVM-exception"), [zig / "lib/libunwind/LICENSE.TXT"]),
        # rquickjs-sys has this library without its licences.
        (part("wasi-libc", "MIT AND BSD-2-Clause AND CC0-1.0"), licence_files(zig / "lib/libc/wasi")),
        # The crates that bundle these two have their licences.
        (part("quickjs-ng", "MIT", description="Bundled in rquickjs-sys"), []),
        (part("jemalloc", "BSD-2-Clause", description="Bundled in tikv-jemalloc-sys"), []),
    ]
    versions = dict(re.findall(r"\| (\S+) ([\d.]+),", (vendor / "README.md").read_text()))
    for name, version in versions.items():
        licence = {"preact": "MIT", "htm": "Apache-2.0"}[name]
        parts.append((part(name, licence, version=version, purl=f"pkg:npm/{name}@{version}"), [vendor / f"LICENSE-{name}"]))
    return parts


def notices(crates: dict[str, Json], others: list[tuple[Json, list[Path]]]) -> str:
    files = {f"{part['name']}: {part['licenses'][0]['expression']}": found for part, found in others}
    users = defaultdict(list)
    for crate in (crate for crate in crates.values() if crate["source"]):
        title = f"{crate['name']} {crate['version']}: {crate['license'] or crate['license_file']}"
        files[title] = licence_files(Path(crate["manifest_path"]).parent)
        if not files[title]:
            # The first two texts come with rust-std, and 0BSD demands none.
            if not re.search("MIT|Apache-2.0|0BSD", title):
                sys.exit(f"the notices have no licence text for {title}")
            authors = ", ".join(crate["authors"]) or "its authors"
            users[f"Copyright {authors}. The crate has no licence file. The standard text applies."].append(title)
    for title, found in files.items():
        for file in found:
            text = file.read_text(encoding="utf-8", errors="replace")
            if file.suffix == ".html":
                text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub("<[^>]*>", "", text)))
            users[text.strip()].append(f"{title} ({file.parent.name}/{file.name})")
    sections = ("\n".join(["=" * 80, *titles, "-" * 80, text]) for text, titles in users.items())
    head = "Kuorum contains this software. Where a part offers a choice of licences, Kuorum uses it under a permissive one."
    return "\n\n".join([head, *sections]) + "\n"


def sbom(crates: dict[str, Json], others: list[Json]) -> str:
    """Merges the SBOMs of the node and of the plugins that it carries."""
    boms = [json.loads((directory / "bom.json").read_text()) for directory in [Path("node"), *PLUGINS]]
    node, *plugins = (bom["metadata"]["component"] for bom in boms)
    components = {part["bom-ref"]: part for bom in boms for part in bom["components"] if part["bom-ref"] in crates}
    carried = {part["bom-ref"]: part for part in plugins + others}
    if missing := crates.keys() - {node["bom-ref"], *components, *carried}:
        sys.exit(f"the SBOM lacks {', '.join(missing)}")
    edges = defaultdict(set, {node["bom-ref"]: set(carried)})
    for edge in (edge for bom in boms for edge in bom["dependencies"] if edge["ref"] in crates):
        edges[edge["ref"]] |= crates.keys() & edge.get("dependsOn", [])
    dependencies = [{"ref": crate, "dependsOn": sorted(used)} for crate, used in edges.items()]
    merged = boms[0] | {"components": list((components | carried).values()), "dependencies": dependencies}
    return json.dumps(merged, indent=1).replace(str(Path.cwd()), "/kuorum") + "\n"


def main(zig: Path, out: Path) -> None:
    crates, others = linked_crates(), other_parts(zig)
    (out / "THIRD-PARTY-NOTICES").write_text(notices(crates, others), encoding="utf-8")
    (out / "sbom.cdx.json").write_text(sbom(crates, [part for part, _ in others]))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
