#!/usr/bin/env python3
"""Checks that what was written against the previous release still works: compat.py [--quick] [PART]... | --record

Compares this tree and KUORUM_BIN with the commit PREVIOUS and its binary PREVIOUS_BIN. Version numbers excuse nothing.
Each part lists facts about a release, such as "this flag has that default". Every fact of the previous release must still hold.
cargo-semver-checks and buf add their rules.

--record writes the previous release's facts of all parts but rust to tests/data/golden. --quick compares with that record, so it
needs neither the old commit nor its binary. A run without either option also checks the record against the release.
"""

import functools
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from collections import UserDict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kuorum import Cluster, wait_for

WORKSPACE = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", WORKSPACE / "target")).resolve()
BUF = ("npx", "--yes", f"--cache={TARGET}/tools/npx", "@bufbuild/buf@1.76.0")
# It must know the rustdoc format of the compiler.
SEMVER_CHECKS = TARGET / "tools/cargo/bin/cargo-semver-checks"
# Its own profile optimizes 400 dependencies, which takes over half an hour.
UNOPTIMIZED = "--debug --config 'profile.dev.package.\"*\".opt-level=0'"
INSTALL = f"cargo install {UNOPTIMIZED} --locked --root {TARGET}/tools/cargo cargo-semver-checks@0.51.0"
CRATES = ("kuorum", "kuorum_plugin_sdk")
# The keys under which rustdoc has the ids of items.
ID_KEYS = {"id", "root", "items", "impls", "fields", "variants", "implementations", "tuple"}
# Rustdoc lists these, but no program on stable Rust can name them.
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "TrivialClone"}
# Some fields and metrics appear only at times, so a record has the facts that this many members agree on.
RECORDING_RUNS = 3

# These run in order, beside one member. Those that end in "json" have their fields compared.
SESSION = """
plugin builtins --output json
plugin new demo --kind admission --output json
plugin sdk --path demo --output json
plugin test golden/c-guard.wasm --output json
plugin bench golden/c-guard.wasm --output json
plugin simulate golden/tiny-compaction.wasm --config-json {"revisions":100} --for 1h --writes-per-second 10 --output json
plugin replay recording --new golden/tiny-admission.wasm --config-json {"value_bytes_max":0} --output json
plugin load golden/c-guard.wasm --output json
plugin shadow c-guard --output json
plugin activate c-guard --output json
plugin configure c-guard --config-json {"second":true} --output json
plugin list --output json
plugin inspect c-guard --output json
plugin export c-guard --out exported.wasm --output json
plugin record --out recorded --for 1s --output json
plugin rollback c-guard --output json
plugin off c-guard --output json
plugin remove c-guard --output json
plugin apply --file policies.toml --dry-run --output json
plugin apply --file policies.toml --output json
quota set 64MiB --output json
quota show --prefix /a/ --output json
quota reset --output json
backup now --full --output json
backup list --output json
backup list backups --output json
backup verify backups --output json
backup copy backups copied --output json
backup restore --from backups --data-dir from-backups --write-out json
snapshot save snapshot.db
snapshot status snapshot.db --write-out json
snapshot verify snapshot.db --write-out json
snapshot restore snapshot.db --data-dir from-snapshot --write-out json
keys list --prefix /a/ --output json
keys get /a/b/c --output json
keys diff --prefix /a/ --revision 1 --output json
keys log --prefix /a/ --output json
keys restore --prefix /a/ --revision 2 --to-prefix /restored/ --yes --output json
upgrade status --output json
upgrade finalize --output json
top --output json
check disk . --duration 1 --output json
status --output json
"""
POLICIES = 'quota = "1GiB"\n[plugins.c-guard]\ncomponent = "golden/c-guard.wasm"\nmode = "enforce"\n'


class Release(NamedTuple):
    # A temporary copy of the sources, which also takes the files of the check.
    tree: Path
    binary: Path


def run(*command: str | Path, **options: Any) -> str:
    """The output of a command that must succeed."""
    done = subprocess.run(command, text=True, capture_output=True, check=False, **options)
    if done.returncode != 0:
        sys.exit(f"FAILED: {' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return str(done.stdout)


def rustdoc(tree: Path) -> dict[str, Any]:
    """Rustdoc's JSON of the public crates, and of those that they re-export from."""
    # Cargo takes both trees for the same one, and would keep the other's results if these files were older.
    for path in tree.rglob("*"):
        os.utime(path, follow_symlinks=False)
    files = [tree / "node/src/lib.rs", tree / "node/src/cli.rs", *tree.glob("plugin-sdk/src/*.rs")]
    source = "".join(file.read_text() for file in files)
    inner = sorted(set(re.findall(r"pub use (kuorum_\w+)::", source)))
    packages = [f"--package={crate.replace('_', '-')}" for crate in (*CRATES, *inner)]
    options = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": options, "CARGO_PROFILE_DEV_OPT_LEVEL": "0"}
    build = TARGET / "compat/build"
    run("cargo", "doc", "--lib", "--no-deps", "--no-default-features", "--target-dir", build, *packages, cwd=tree, env=environment)
    return {crate: json.loads((build / f"doc/{crate}.json").read_text()) for crate in (*CRATES, *inner)}


def reveal_earlier_forms(doc: Any) -> None:
    """The SDK hides a function, field or variant from its docs when it has a better form. Plugins still use the earlier one."""
    index = doc["index"]
    for item in index.values():
        target = index.get(str(item["inner"].get("use", item)["id"]))
        is_member = target and target["inner"].keys() & {"function", "struct_field", "variant"}
        # The names of wit-bindgen's own helpers begin with an underscore.
        if is_member and not target["name"].startswith("_"):
            item["attrs"] = [attribute for attribute in item["attrs"] if "doc(hidden)" not in str(attribute)]


def link(docs: dict[str, Any]) -> dict[str, Any]:
    """Gives each public crate the items of all crates, so that a re-export leads to its definition."""
    ids: dict[Any, int] = {}

    def renumber(crate: str, value: Any, key: str = "id") -> Any:
        if isinstance(value, dict):
            return {key: renumber(crate, inner, key) for key, inner in value.items()}
        if isinstance(value, list):
            return [renumber(crate, inner, key) for inner in value]
        if not isinstance(value, int) or key not in ID_KEYS:
            return value
        known = docs[crate]["paths"].get(str(value))
        return ids.setdefault((known["kind"], *known["path"]) if known else (crate, value), len(ids))

    # Few items are public, and renumbering all of them takes a minute.
    class Index(UserDict[int, Any]):
        def __getitem__(self, number: int) -> Any:
            return renumber(*self.data[number])

    index, paths = Index(), {}
    for crate, doc in docs.items():
        index |= {renumber(crate, item["id"]): (crate, item) for item in doc["index"].values()}
        for number, path in doc["paths"].items():
            paths[renumber(crate, int(number))] = path
    return {crate: {"root": renumber(crate, docs[crate]["root"]), "index": index, "paths": paths} for crate in CRATES}


def is_public(item: Any) -> bool:
    return item["visibility"] in ("public", "default") and "doc(hidden)" not in str(item["attrs"])


def has_default(item: Any) -> bool:
    ((kind, inner),) = item["inner"].items()
    return bool(inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]])


def exports(index: Any, module: int, path: str) -> Iterator[tuple[str, int]]:
    for item in filter(is_public, map(index.get, index[module]["inner"]["module"]["items"])):
        named = item["inner"].get("use", item)
        if named["id"] not in index:
            sys.exit(f"FAILED: {path}::{named['name']} comes from a crate that is not compared")
        if "module" in index[named["id"]]["inner"]:
            yield from exports(index, named["id"], path if named.get("is_glob") else f"{path}::{named['name']}")
        else:
            yield f"{path}::{named['name']}", named["id"]


def signatures(crate: str, doc: Any) -> Iterator[str]:
    """The exported items, and the types that they mention. cargo-semver-checks sees neither types nor items of other crates."""
    index, reached = doc["index"], sorted(exports(doc["index"], doc["root"], crate))
    names = {number: path.split("::")[-1] for path, number in reached}

    def show(value: Any) -> str:
        if isinstance(value, list):
            return f"({', '.join(map(show, value))})"
        if not isinstance(value, dict):
            return str(value)
        if "id" not in value:
            return " ".join(f"{key} {show(inner)}" for key, inner in value.items() if inner)
        number, (origin, *_, name) = value["id"], doc["paths"][value["id"]]["path"]
        if number not in index and origin.startswith("kuorum"):
            sys.exit(f"FAILED: a public item mentions {name} of {origin}, which is not compared")
        if number in index and number not in names:
            names[number] = name
            reached.append((name, number))
        return f"{names.get(number, name)} {show(value['args'] or '')}".strip()

    def describe(path: str, item: Any) -> Iterator[str]:
        ((kind, inner),) = item["inner"].items()
        if kind == "function":
            inputs = [each for _, each in inner["sig"]["inputs"]]
            yield f"{path}{show(inputs)} -> {show(inner['sig']['output'])} {show(inner['generics'])}"
            yield f"{path} has {show(inner['header'] | {'is_const': False})}"
            if inner["header"]["is_const"]:
                yield f"{path} is const"
        elif kind == "impl" and inner["trait"]:
            is_internal = inner["trait"]["id"] in index and inner["trait"]["id"] not in names
            if not (is_internal or inner["is_negative"] or inner["blanket_impl"] or inner["trait"]["path"] in UNSTABLE_TRAITS):
                types = [index[number]["inner"].get("assoc_type") for number in inner["items"]]
                fact = f"{show(inner['for'])} implements {show(inner['trait'])} {show(list(filter(None, types)))}"
                yield f"{path}: {fact}"
                # A type does not list the impls that another crate gives it.
                if name := names.get(inner["for"].get("resolved_path", {}).get("id")):
                    yield f"{name}: {fact}"
        elif kind in ("struct", "enum", "variant", "trait", "impl"):
            # The ids of the fields are the only numbers in a "kind", whatever its shape.
            fields = [index[int(number)] for number in re.findall(r"\d+", str(inner.get("variants") or inner.get("kind")))]
            yield f"{path} {show(inner.get('generics', ''))}".strip()
            if kind == "trait":
                required = [each["name"] for each in map(index.get, inner["items"]) if not has_default(each)]
                yield f"{path} demands only {sorted(required)} {show(inner['bounds'])}, dyn: {inner['is_dyn_compatible']}"
            # Literals and patterns list all fields or variants.
            if kind not in ("trait", "impl") and all(map(is_public, fields)) and "non_exhaustive" not in item["attrs"]:
                yield f"{path} has only {', '.join(sorted(field['name'] for field in fields))}"
            for member in filter(is_public, [*fields, *map(index.get, inner.get("items", []) + inner.get("impls", []))]):
                yield from describe(f"{path}::{member['name']}" if member["name"] else path, member)
        else:
            yield f"{path}!" if kind == "macro" else f"{path}: {show(inner.get('type', inner))}"

    for path, number in reached:
        yield from (re.sub("resolved_path |primitive |angle_bracketed args ", "", fact) for fact in describe(path, index[number]))


def rust(release: Release) -> Iterator[str]:
    docs = rustdoc(release.tree)
    reveal_earlier_forms(docs["kuorum_plugin_sdk"])
    (release.tree / "sdk.json").write_text(json.dumps(docs["kuorum_plugin_sdk"]))
    for crate, doc in link(docs).items():
        yield from signatures(crate, doc)


def protobuf_field(message: Any, field: Any) -> str:
    words = [field.get("typeName") or field["type"].removeprefix("TYPE_").lower()]
    if field["label"] != "LABEL_OPTIONAL":
        words.append(field["label"].removeprefix("LABEL_").lower())
    if "oneofIndex" in field:
        words.append("optional" if field.get("proto3Optional") else f"in {message['oneofDecl'][field['oneofIndex']]['name']}")
    if field["jsonName"] != re.sub("_+(.?)", lambda found: found[1].upper(), field["name"]):
        words.append(f"as {field['jsonName']}")
    return f"{field['name']} = {field['number']} {' '.join(words)}"


def protobuf_declarations(scope: str, parent: Any) -> Iterator[str]:
    for kind in ("messageType", "nestedType", "enumType", "service"):
        for item in parent.get(kind, []):
            name = f"{scope}{item['name']}"
            yield name
            yield from (f"{name}.{protobuf_field(item, field)}" for field in item.get("field", []))
            yield from (f"{name}.{value['name']} = {value['number']}" for value in item.get("value", []))
            yield from (f"{name} reserves {reserved}" for reserved in item.get("reservedName", []))
            yield from (f"{name} reserves {numbers['start']}..{numbers['end']}" for numbers in item.get("reservedRange", []))
            for method in item.get("method", []):
                request, response = ("stream " if method.get(f"{side}Streaming") else "" for side in ("client", "server"))
                yield f"{name}.{method['name']}({request}{method['inputType']}) returns {response}{method['outputType']}"
            yield from protobuf_declarations(f"{name}.", item)


def protobuf(release: Release) -> Iterator[str]:
    descriptors = run(*BUF, "build", "--exclude-source-info", "--output=-#format=json", cwd=release.tree / "proto/proto")
    for file in json.loads(descriptors)["file"]:
        facts = [f"package {file['package']} in {file.get('syntax', 'proto2')}", *protobuf_declarations("", file)]
        yield from (f"{file['name']}: {fact.replace(f'.{file["package"]}.', '')}" for fact in facts)


def wit(release: Release) -> Iterator[str]:
    """Each declaration with its scope. A type is one fact, because the component model has no subtyping."""
    text = "".join(path.read_text() for path in sorted(release.tree.glob("plugin-sdk/wit/*.wit")))
    text = " ".join(re.findall(r"[\w%@-]+|\S", re.sub("//.*", "", text))).replace(", }", "}")
    scope: list[str] = []
    demanded: dict[str, list[str]] = {}
    for declaration in re.findall(r"(?:record|variant|enum|flags) [^}]*}|use [^;]*;|}|\S[^{;]*[{;]", text):
        if declaration.endswith("{"):
            scope.append(declaration)
        elif declaration == "}":
            scope.pop()
        elif not declaration.startswith("use "):
            yield " ".join([*scope, declaration])
            is_exported = scope and f"export {scope[0].split()[1]} ;" in text
            if declaration.startswith(("export ", "include ")) or (is_exported and "func (" in declaration):
                demanded.setdefault(scope[0], []).append(declaration.split(" :")[0])
    # An existing plugin would lack a new export.
    yield from (f"{where} demands only {sorted(what)}" for where, what in demanded.items())


def flags(release: Release) -> Iterator[str]:
    text = run(release.binary, "--help")
    yield from re.findall(r"^  (--\S+ '.*')$", text, re.M)
    yield from (f"gate {name}={default}" for name, default in re.findall(r"(\w+)=true\|false \(.*?default=(\w+)", text))


# The old forms that the help leaves out. They must still work.
UNLISTED_COMMANDS = {"kuorum plugin": ["bench", "fetch"]}
SHORT_RESTORE_FLAGS = ["--cluster VALUE", "--identity VALUE", "--revision VALUE", "--time VALUE", "--without-policy"]
UNLISTED_FLAGS = {"kuorum backup restore": SHORT_RESTORE_FLAGS, "kuorum snapshot restore": SHORT_RESTORE_FLAGS}


def takes(release: Release, words: tuple[str, ...], flag: str) -> bool:
    """Whether a command knows a flag. The parser names the first unknown one, and the last here keeps the command from running."""
    arguments = [*words, flag.replace(" VALUE", "=1"), "--no-such-flag"]
    refusal = subprocess.run([release.binary, *arguments], text=True, capture_output=True, check=False).stderr
    return "unexpected argument '--no-such-flag'" in refusal or "invalid value '1'" in refusal


def commands(release: Release, *words: str) -> Iterator[str]:
    text, command = run(release.binary, "help", *words), " ".join(("kuorum", *words))
    required = re.sub(r"\[.*?\]", "", text.splitlines()[0])
    yield f"{command} requires {required.count('<')} arguments"
    position = 0
    for entry in re.split(r"\n(?= {2,6}[-<\[])", text)[1:]:
        head = re.split("  |\n", entry.strip())[0]
        position += not head.startswith("-")
        for name in re.findall(r"(?<!\S)-[\w-]+", head) or [f"argument {position}"]:
            yield f"{command} {name}{' VALUE' if ' <' in head else ''}"
            yield from (f"{command} {name} {default}" for default in re.findall(r"\[default: .*?\]", entry))
            values = "".join(re.findall(r"\[possible values: (.*?)\]", entry)).replace(",", "").split()
            yield from (f"{command} {name}={value}" for value in values + re.findall(r"^ +- ([\w-]+)", entry, re.M))
    yield from (f"{command} {flag}" for flag in UNLISTED_FLAGS.get(command, []) if takes(release, words, flag))
    listed = re.findall(r"^  (\S+)", text.partition("\nCommands:\n")[2].split("\n\n")[0], re.M)
    for word in listed + UNLISTED_COMMANDS.get(command, []):
        yield from commands(release, *words, word)


@functools.cache
def session(release: Release) -> tuple[dict[str, str], str]:
    """The output of each command of SESSION, and the member's metrics after them."""
    home = release.tree / "session"
    (home / "backups").mkdir(parents=True)
    (home / "copied").mkdir()
    (home / "golden").symlink_to(WORKSPACE / "tests/data/golden")
    (home / "policies.toml").write_text(POLICIES)
    run("tar", "-xzf", "golden/releases/level-3/recording.tar.gz", cwd=home)
    os.environ["KUORUM_BIN"] = str(release.binary)
    cluster = Cluster(home, 1, flags=[f"--backup-dir={home}/backups", "--metrics=extensive"])
    address = os.environ["KUORUM_ENDPOINTS"] = f"127.0.0.1:{cluster.ports[0]}"
    # `keys restore` keeps its journal in the cache directory.
    env = os.environ | {"XDG_CACHE_HOME": str(home / "cache")}

    def execute(line: str) -> subprocess.CompletedProcess[str]:
        # The exit code 1 may be a finding, such as the alarm below.
        return subprocess.run([release.binary, *line.split()], cwd=home, env=env, text=True, capture_output=True, check=False)

    def verified_backup_id() -> str | None:
        backup = json.loads(execute("status --output json").stdout).get("last_verified_backup")
        return str(backup["id"]) if backup else None

    def await_verification(backup_id: str) -> None:
        wait_for("the member has verified its new backup", lambda: verified_backup_id() == backup_id, 600)

    # Several fields are null until the newest backup is verified, which a slow machine puts off. So the session waits
    # for each backup. The first one is also the base of the increment that `backup list` must show.
    wait_for("the member has verified its first backup", verified_backup_id, 600)
    outputs = {}
    for line in SESSION.strip().splitlines():
        cluster.ask(0, "kv/put", key="L2EvYi9j", value="MQ==")  # /a/b/c=1
        if line.startswith("status"):
            member = cluster.ask(0, "maintenance/status")["header"]["member_id"]
            cluster.ask(0, "maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=member)
        done = execute(line)
        if line.endswith("json"):
            outputs[line] = done.stdout.strip() or sys.exit(f"FAILED: {release.binary} {line}\n{done.stderr}")
        if line.startswith("backup now"):
            await_verification(json.loads(done.stdout)["id"])
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as response:
        scraped = response.read().decode()
    cluster.stop()
    return outputs, scraped


def json_fields(release: Release) -> Iterator[str]:
    def fields(path: str, value: Any) -> Iterator[str]:
        yield path
        if value is not None:
            yield f"{path} is {type(value).__name__}"
        if isinstance(value, dict):
            yield from (fact for key in value for fact in fields(f"{path}.{key}", value[key]))
        if isinstance(value, list):
            yield from (fact for inner in value for fact in fields(f"{path}[]", inner))

    for line, text in session(release)[0].items():
        while text:
            value, end = json.JSONDecoder().raw_decode(text)
            yield from fields(f"{line}: $", value)
            text = text[end:].lstrip()


def metrics(release: Release) -> Iterator[str]:
    """The reference has the metrics that appear on first use, and a unit test keeps it true. A member adds the buckets."""
    reference, scraped = (release.tree / "node/docs/reference/metrics.md").read_text(), session(release)[1]
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \|(.*?)\|", reference, re.M):
        yield f"{name} is a {kind}"
        yield from (f"{name} has the label {label}" for label in re.findall(r"\w+", labels))
    yield from (f"served: {metric}" for metric in re.findall("^# TYPE (.*)", scraped, re.M))
    yield from (f"served: {name} {bound}" for name, bound in re.findall(r'^(\w+_bucket)\{.*\b(le=".*?")', scraped, re.M))


def tool_commands(part: str, old: Path, new: Path) -> Iterator[list[str | Path]]:
    if part == "protobuf":
        yield [*BUF, "breaking", new / "proto/proto", "--against", old / "proto/proto"]
    if part == "rust":
        files = [f"--baseline-rustdoc={old}/sdk.json", f"--current-rustdoc={new}/sdk.json"]
        yield [SEMVER_CHECKS, "semver-checks", "--release-type=minor", *files]


# Each part with facts that every release has. Without one of them, the part has failed to read its input.
PARTS: dict[str, Any] = {
    "protobuf": (protobuf, ["mvccpb/mvcc.proto: KeyValue.key = 1 bytes"]),
    "wit": (wit, ["interface admission { demands only ['check']"]),
    "flags": (flags, ["--name 'default'", "gate AllAlpha=false"]),
    "commands": (commands, ["kuorum plugin load --output=json"]),
    "json": (json_fields, ["plugin list --output json: $.policy_epoch is int", *(f"{line}: $" for line in re.findall(".*json$", SESSION, re.M))]),
    "metrics": (metrics, ["etcd_server_has_leader is a gauge", "served: etcd_server_has_leader gauge"]),
    "rust": (rust, ["kuorum::config::RestoreConfig::skip_hash_check: bool", "kuorum_plugin_sdk::Plugin"]),
}
# The part rust takes minutes.
QUICK_PARTS = [part for part in PARTS if part != "rust"]


def facts_of(part: str, release: Release) -> set[str]:
    return set(PARTS[part][0](release))


def write_record(path: Path, facts: dict[str, set[str]]) -> None:
    """Facts of the form "SUBJECT: REST" share a line "SUBJECT:", below which each has its indented rest."""
    lines = ["# Written by `make compat-record`. Never change it to make a test pass."]
    for part, found in facts.items():
        lines += ["", f"[{part}]"]
        for (subject, colon), group in itertools.groupby(sorted(fact.partition(": ") for fact in found), lambda split: split[:2]):
            lines += [f"{subject}:", *(f"  {rest}" for *_, rest in group)] if colon else [subject]
    path.write_text("\n".join(lines) + "\n")
    assert read_record(path) == facts, "a fact does not fit the format of the record"


def read_record(path: Path) -> dict[str, set[str]]:
    facts: dict[str, set[str]] = {}
    for part, text in re.findall(r"^\[(\w+)\]\n((?:.+\n)*)", path.read_text(), re.M):
        facts[part] = set()
        for head, below in re.findall(r"(.+)\n((?:  .*\n)*)", text):
            facts[part] |= {f"{head} {rest[2:]}" for rest in below.splitlines()} or {head}
    return facts


def report(part: str, promised: set[str], breaks: list[str]) -> bool:
    print(f"{part}: {'FAILED' if breaks else 'ok'}, {len(promised)} facts", *breaks, sep="\n  ", flush=True)
    return not breaks


def missing_from(promised: set[str], part: str, source: str) -> list[str]:
    return [f"not found in {source}: {fact}" for fact in PARTS[part][1] if fact not in promised]


def broken_by(new: Release, part: str, promised: set[str]) -> list[str]:
    return [f"no longer holds: {fact}" for fact in sorted(promised - facts_of(part, new))]


def holds(part: str, old: Release, new: Release, recorded: set[str]) -> bool:
    promised = facts_of(part, old)
    breaks = missing_from(promised, part, "the previous release") + broken_by(new, part, promised)
    breaks += [f"recorded, but not found in the previous release: {fact}" for fact in sorted(recorded - promised)]
    breaks += ["see the report above" for command in tool_commands(part, old.tree, new.tree) if subprocess.call(command)]
    return report(part, promised, breaks)


def record_holds(part: str, new: Release, recorded: set[str]) -> bool:
    return report(part, recorded, missing_from(recorded, part, "the record (run make compat-record)") + broken_by(new, part, recorded))


def previous_release(tree: Path) -> Release:
    tree.mkdir()
    run("git", "archive", "--output", tree.with_suffix(".tar"), os.environ["PREVIOUS"], cwd=WORKSPACE)
    run("tar", "-xf", tree.with_suffix(".tar"), cwd=tree)
    return Release(tree, Path(os.environ["PREVIOUS_BIN"]).resolve())


def current_release(tree: Path) -> Release:
    for name in run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=WORKSPACE).split("\0"):
        if (WORKSPACE / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(WORKSPACE / name, tree / name)
    return Release(tree, Path(os.environ["KUORUM_BIN"]).resolve())


def record(scratch: Path, path: Path) -> None:
    runs = [previous_release(scratch / f"previous-{number}") for number in range(RECORDING_RUNS)]
    facts = {part: set.intersection(*(facts_of(part, old) for old in runs)) for part in QUICK_PARTS}
    if not all([report(part, found, missing_from(found, part, "the previous release")) for part, found in facts.items()]):
        sys.exit("FAILED: nothing is recorded")
    write_record(path, facts)
    print(f"Recorded {path.relative_to(WORKSPACE)}")


def compare_with_record(scratch: Path, path: Path, parts: list[str]) -> list[str]:
    """Returns the broken parts."""
    if not path.exists():
        sys.exit(f"FAILED: {path.relative_to(WORKSPACE)} is missing: run make compat-record")
    recorded, new = read_record(path), current_release(scratch / "current")
    return [part for part in parts if not record_holds(part, new, recorded.get(part, set()))]


def compare_with_release(scratch: Path, path: Path, parts: list[str]) -> list[str]:
    """Returns the broken parts."""
    if "rust" in parts and not SEMVER_CHECKS.exists():
        sys.exit(f"cargo-semver-checks is missing: run {INSTALL}")
    old, new = previous_release(scratch / "previous"), current_release(scratch / "current")
    if old.binary.samefile(new.binary):
        sys.exit("FAILED: PREVIOUS_BIN and KUORUM_BIN are the same file")
    # PREVIOUS may name an older release, which has no record.
    recorded = read_record(path) if path.exists() else {}
    return [part for part in parts if not holds(part, old, new, recorded.get(part, set()))]


def main(scratch: Path, arguments: list[str]) -> None:
    option = arguments.pop(0) if arguments[:1] in (["--quick"], ["--record"]) else ""
    allowed, binaries = {
        "": (list(PARTS), {"PREVIOUS_BIN", "KUORUM_BIN"}),
        "--quick": (QUICK_PARTS, {"KUORUM_BIN"}),
        "--record": ([], {"PREVIOUS_BIN"}),
    }[option]
    if set(arguments) - set(allowed) or {"PREVIOUS", *binaries} - os.environ.keys():
        sys.exit(f"{__doc__}\nThe parts: {' '.join(PARTS)}")
    path = WORKSPACE / f"tests/data/golden/interfaces-{os.environ['PREVIOUS']}.txt"
    if option == "--record":
        record(scratch, path)
    elif broken := (compare_with_record if option else compare_with_release)(scratch, path, arguments or allowed):
        sys.exit(f"FAILED: {', '.join(broken)}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory), sys.argv[1:])
