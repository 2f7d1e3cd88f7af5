#!/usr/bin/env python3
"""Builds the plugins that the binary carries, or checks that they were built from their source.

For each plugins/NAME, this directory has the component as NAME.wasm.gz. NAME.json records the digest of its sources, the
compiler, and the component's digest. The digest of the sources is the same on every machine. The component's bytes are the
same only with the same compiler.

--check rebuilds each component with its recorded compiler, and compares the bytes. It takes that compiler from rustup if the
default one differs, and fails if it is not installed.
"""

import argparse
import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# Python would leave its cache in this directory.
sys.dont_write_bytecode = True
from write_barrier import add_write_barrier  # noqa: E402

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
SDK = ROOT / "plugin-sdk"
SUPPORT = SDK / "support"
# The plugin that runs scripts. The plugin host carries it, and it is no builtin:NAME.
ENGINE = SDK / "js/engine"
# The libraries that some of the plugins share.
LIBRARIES = [ROOT / "plugins/folders", ROOT / "plugins/xml"]
TARGET = "wasm32-unknown-unknown"
# The tables of a Cargo.toml that have no effect on the component.
UNUSED_TABLES = {"dev-dependencies", "lints", "example", "test", "bench"}

Table = dict[str, Any]
# The environment variables that choose a Rust toolchain. The default toolchain needs none.
Toolchain = dict[str, str]


def read_toml(path: Path) -> Table:
    return tomllib.loads(path.read_text(encoding="utf-8"))


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def has_own_workspace(plugin: Path) -> bool:
    return "workspace" in read_toml(plugin / "Cargo.toml")


def package_of(crate: Path) -> Table:
    """A crate's Cargo.toml, with the values that it inherits from the workspace."""
    workspace = read_toml(ROOT / "Cargo.toml")["workspace"]
    package = {name: table for name, table in read_toml(crate / "Cargo.toml").items() if name not in UNUSED_TABLES}
    for name in ["package", "dependencies", "build-dependencies"]:
        inherited = workspace["package" if name == "package" else "dependencies"]
        for key, value in package.get(name, {}).items():
            if isinstance(value, dict) and value.get("workspace"):
                value["workspace"] = inherited[key]
    return package


def locked_versions(plugin: Path) -> list[str]:
    """The versions of all crates that a plugin may be built from."""
    packages = read_toml((plugin if has_own_workspace(plugin) else ROOT) / "Cargo.lock")["package"]
    manifest = package_of(plugin)
    tests_only = set(read_toml(plugin / "Cargo.toml").get("dev-dependencies", {})) - set(manifest.get("dependencies", {}))
    own = [package for package in packages if package["name"] == manifest["package"]["name"]]
    waiting = [name for package in own for name in package.get("dependencies", []) if name.split()[0] not in tests_only]
    found = set()
    while waiting:
        # A dependency has a version only where its name is ambiguous.
        words = waiting.pop().split()[:2]
        for package in packages:
            key = [package["name"], package["version"]]
            if key[: len(words)] == words and " ".join(key) not in found:
                found.add(" ".join(key))
                waiting += package.get("dependencies", [])
    return sorted(found)


def source_files(plugin: Path) -> Iterator[Path]:
    yield from (file for file in [plugin / "plugin.toml", plugin / "build.rs"] if file.exists())
    if plugin == ENGINE:
        yield HERE / "write_barrier.py"
    directories = [plugin / "src", plugin / ".cargo", SDK / "src", SDK / "wit", SUPPORT / "src"]
    for library in LIBRARIES:
        if f"kuorum-plugin-{library.name}" in package_of(plugin)["dependencies"]:
            yield library / "Cargo.toml"
            directories.append(library / "src")
    for directory in directories:
        # Editors leave hidden files and backups.
        yield from (file for file in directory.rglob("[!.]*[!~]") if file.is_file())


def sources_digest(plugin: Path) -> str:
    files = {file.relative_to(ROOT).as_posix(): sha256(file.read_bytes()) for file in source_files(plugin)}
    sources = [files, package_of(plugin), package_of(SDK), package_of(SUPPORT), locked_versions(plugin)]
    return sha256(json.dumps(sources, sort_keys=True).encode())


def compiler(plugin: Path, toolchain: Toolchain) -> str:
    """The version and host of the compiler that `kuorum plugin build` uses. Empty if it falls back to Debian's."""
    def ask(*arguments: str) -> str:
        rustc = (os.environ | toolchain).get("RUSTC", "rustc")
        return subprocess.run([rustc, *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()

    if not any(Path(ask("--print", "target-libdir", "--target", TARGET)).glob("libstd-*")):
        return ""
    clang = ""
    if plugin == ENGINE:
        clang = f", clang {subprocess.getoutput('clang -dumpversion')}" if shutil.which("clang") else ", without clang"
    return f"{ask('--version')} on {ask('--print', 'host-tuple')}{clang}"


def rust_version(recorded_compiler: str) -> str:
    return recorded_compiler.split()[1]


def find_toolchain(plugin: Path, recorded_compiler: str) -> Toolchain | None:
    """The toolchain that has the recorded compiler: the default one, or one that rustup has installed. None if neither has."""
    if compiler(plugin, {}) == recorded_compiler:
        return {}
    if not shutil.which("rustup"):
        return None

    version = rust_version(recorded_compiler)
    toolchain = {"RUSTUP_TOOLCHAIN": version, "RUSTUP_AUTO_INSTALL": "0"}
    for program in ["rustc", "cargo"]:
        found = subprocess.run(["rustup", "which", program], env=os.environ | toolchain, capture_output=True, text=True, check=False)
        if found.returncode != 0:
            return None
        toolchain[program.upper()] = found.stdout.strip()
    return toolchain if compiler(plugin, toolchain) == recorded_compiler else None


def missing_compiler(plugin: Path, recorded_compiler: str) -> str:
    """The message that says which compiler to install."""
    here = compiler(plugin, {}) or f"no Rust with the target {TARGET}"
    rust = f"`rustup toolchain install {rust_version(recorded_compiler)} --profile minimal --target {TARGET}`"
    clang = ", and install that version of clang" if plugin == ENGINE else ""
    return f"not compared: it was built by {recorded_compiler}, but this machine has {here}. On that platform, run {rust}{clang}"


def copy_with_sdk(plugin: Path, copy: Path) -> Path:
    """Copies a plugin and puts the SDK into it. Cargo hashes the absolute path of a dependency outside of the workspace."""
    shutil.copytree(plugin, copy, ignore=shutil.ignore_patterns("target"))
    # Not by `kuorum plugin sdk`, since the binary may be older than the source.
    for part in ["src", "wit", "examples", "support"]:
        shutil.copytree(SDK / part, copy / "sdk" / part, copy_function=shutil.copy)
    shutil.copy(SDK / "Cargo.toml", copy / "sdk")
    root_tables = re.split(r"(?m)^(?=\[)", (ROOT / "Cargo.toml").read_text(encoding="utf-8"))
    inherited = "".join(table for table in root_tables if table.startswith("[workspace."))
    package = copy / "Cargo.toml"
    own = re.sub(r'"(\.\./)+plugin-sdk', '"sdk', package.read_text(encoding="utf-8"))
    lints = '[workspace.lints.cargo]\nunused_workspace_dependencies = "allow"\nunused_workspace_package_fields = "allow"\n'
    package.write_text(own + inherited + lints, encoding="utf-8")
    return copy


def build(kuorum: Path, plugin: Path, toolchain: Toolchain) -> bytes:
    # A developer's own profile would change the bytes.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CARGO_PROFILE_")}
    environment.pop("CARGO_INCREMENTAL", None)
    environment["CARGO_TARGET_DIR"] = str(Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve())
    environment |= toolchain
    cargo = environment.get("CARGO", "cargo")
    if plugin == ENGINE and not shutil.which("clang"):
        sys.exit("the script engine has C code: install clang and llvm")
    # Fails if the lock file is out of date, since the digest would then name other versions than the build uses.
    subprocess.run([cargo, "fetch", "--quiet", "--locked", "--target", TARGET], cwd=plugin, env=environment, check=True)
    with tempfile.TemporaryDirectory() as scratch:
        project, out = plugin, Path(scratch) / "component.wasm"
        if has_own_workspace(plugin):
            project = copy_with_sdk(plugin, Path(scratch) / plugin.name)
        command: list[str | Path] = [kuorum, "plugin", "build", "--path", project, "--out", out]
        subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
        return add_write_barrier(out.read_bytes()) if plugin == ENGINE else out.read_bytes()


def carried(plugin: Path, ending: str) -> Path:
    return (ROOT / "node/crates/plugin-host/script" if plugin == ENGINE else HERE) / f"{plugin.name}.{ending}"


def record_of(plugin: Path) -> dict[str, str]:
    """The record of a carried plugin. Empty unless the component is there and is the recorded one."""
    record, component = carried(plugin, "json"), carried(plugin, "wasm.gz")
    if not record.exists() or not component.exists():
        return {}
    recorded: dict[str, str] = json.loads(record.read_text(encoding="utf-8"))
    return recorded if recorded.get("sha256") == sha256(gzip.decompress(component.read_bytes())) else {}


def update(kuorum: Path, plugin: Path) -> None:
    if not compiler(plugin, {}):
        sys.exit(f"nobody could compare a component from Debian's compiler: run `rustup target add {TARGET}`")
    component = build(kuorum, plugin, {})
    record = {"sources": sources_digest(plugin), "compiler": compiler(plugin, {}), "sha256": sha256(component)}
    # Another zlib would compress the same bytes differently, and git would store them again.
    if record_of(plugin).get("sha256") != record["sha256"]:
        carried(plugin, "wasm.gz").write_bytes(gzip.compress(component, mtime=0))
    carried(plugin, "json").write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
    print(f"{plugin.name}: {len(component)} bytes, sha256 {record['sha256']}")


def problem_of(kuorum: Path, plugin: Path, rebuilds: bool) -> str | None:
    record = record_of(plugin)
    if not record:
        return "the binary does not carry it, or not the recorded component: run `make builtins`"
    if record["sources"] != sources_digest(plugin):
        return "its source, the SDK or a dependency has changed since it was built: run `make builtins`"
    if not record["compiler"]:
        return f"its compiler is not recorded: run `make builtins BUILTINS={plugin.name}`"
    if not rebuilds:
        print(f"{plugin.name}: NOT COMPARED, because of --quick; its sources are the recorded ones. To compare it: make builtins-test")
        return None

    toolchain = find_toolchain(plugin, record["compiler"])
    if toolchain is None:
        return missing_compiler(plugin, record["compiler"])
    if sha256(build(kuorum, plugin, toolchain)) != record["sha256"]:
        return f"its source builds to other bytes than the binary carries: run `make builtins BUILTINS={plugin.name}`"
    print(f"{plugin.name}: rebuilt, with the same bytes")
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kuorum", type=lambda path: Path(path).resolve(), help="the binary that builds plugins")
    parser.add_argument("names", nargs="*", help="build these plugins, even if their sources are unchanged")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a component is not its source's")
    parser.add_argument("--quick", action="store_true", help="with --check: check only the sources of admission-rules and the script engine")
    arguments = parser.parse_intermixed_args()
    plugins = {manifest.parent.name: manifest.parent for manifest in sorted(ROOT.glob("plugins/*/plugin.toml"))}
    plugins[ENGINE.name] = ENGINE
    if unknown := set(arguments.names) - set(plugins):
        parser.error(f"plugins/ has no {', '.join(sorted(unknown))}")
    chosen = [plugins[name] for name in arguments.names or plugins]
    strays = [file for file in [*HERE.glob("*.wasm.gz"), *HERE.glob("*.json")] if file.name.split(".")[0] not in plugins]

    if arguments.check:
        problems = [f"{file.name} has no source in plugins/: run `make builtins`" for file in strays]
        for plugin in chosen:
            if problem := problem_of(arguments.kuorum, plugin, not (arguments.quick and has_own_workspace(plugin))):
                problems.append(f"{plugin.name}: {problem}")
        print(*problems, sep="\n", end="\n" if problems else "", file=sys.stderr)
        return 1 if problems else 0
    for file in strays:
        file.unlink()
    for plugin in chosen:
        if arguments.names or record_of(plugin).get("sources") != sources_digest(plugin):
            update(arguments.kuorum, plugin)
        else:
            print(f"{plugin.name}: unchanged")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(map(str, error.cmd))} failed; what it said is above")
