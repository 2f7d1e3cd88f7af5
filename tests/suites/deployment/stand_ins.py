#!/usr/bin/env python3
"""Stands in for `gh release` and for Cargo in publish.py, under the name of a symlink. It also counts the calls of skopeo and Helm.

The directory STAND_INS has the state: `release` with the assets and `release.json`, `index` as a sparse registry, and `calls`.
A call fails if its command line matches the pattern FAILING.
"""

import argparse
import json
import os
import re
import shutil
import sys
import tarfile
import tomllib
from pathlib import Path


def gh(home: Path, words: list[str]) -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("group", choices=["release"])
    parser.add_argument("verb", choices=["view", "create", "upload", "download", "edit", "delete"])
    parser.add_argument("tag", choices=[os.environ["GITHUB_REF_NAME"]])
    parser.add_argument("files", nargs="*", type=Path)
    for flag in ["--json", "--title", "--notes-file", "--dir"]:
        parser.add_argument(flag)
    for flag in ["--verify-tag", "--prerelease", "--yes"]:
        parser.add_argument(flag, action="store_true")
    parser.add_argument("--draft", nargs="?", const="true", default="false")
    call, assets, record = parser.parse_args(words), home / "release", home / "release.json"
    assert os.environ["GH_REPO"] == os.environ["GITHUB_REPOSITORY"]

    if call.verb == "create":
        assets.mkdir()
        record.write_text(json.dumps({"isDraft": call.draft == "true", "body": Path(call.notes_file).read_text()}))
    if not record.exists():
        sys.exit("release not found")
    release = json.loads(record.read_text())
    match call.verb:
        case "view":
            print(json.dumps(release | {"assets": [{"name": file.name, "state": "uploaded"} for file in assets.iterdir()]}))
        case "upload":
            assert release["isDraft"], "an upload to a published release"
            for file in call.files:
                assert not (assets / file.name).exists(), f"{file.name} is uploaded twice"
                shutil.copy(file, assets)
        case "download":
            shutil.copytree(assets, call.dir)
        case "edit":
            record.write_text(json.dumps(release | {"isDraft": call.draft == "true"}))
        case "delete":
            assert release["isDraft"], "a published release is deleted"
            shutil.rmtree(assets)
            record.unlink()


def cargo(home: Path, words: list[str]) -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("verb", choices=["package", "publish"])
    parser.add_argument("--package")
    for flag in ["--manifest-path", "--target-dir"]:
        parser.add_argument(flag, type=Path)
    for flag in ["--quiet", "--locked", "--no-verify"]:
        parser.add_argument(flag, action="store_true")
    call = parser.parse_args(words)
    name = call.package
    source = call.manifest_path.parent / {"kuorum-plugin-sdk": "plugin-sdk", "kuorum-plugin-support": "plugin-sdk/support"}[name]
    version = tomllib.loads((source / "Cargo.toml").read_text())["package"]["version"]

    crate = home / f"index/crates/{name}/{version}/download"
    if call.verb == "package":
        crate = call.target_dir / f"package/{name}-{version}.crate"
    crate.parent.mkdir(parents=True, exist_ok=True)
    (home / "vcs").write_text(os.environ["GITHUB_SHA"])
    # Like crates.io, this mode refuses a version that exists.
    with tarfile.open(crate, "x:gz") as archive:
        archive.add(home / "vcs", f"{name}-{version}/.cargo_vcs_info.json")
        for file in filter(Path.is_file, source.iterdir()):
            archive.add(file, f"{name}-{version}/{file.name}")
    if call.verb == "publish":
        assert os.environ["CARGO_REGISTRY_TOKEN"]
        with (home / "index/ku/or" / name).open("a") as versions:
            print(json.dumps({"name": name, "vers": version}), file=versions)


def main(home: Path, program: str, words: list[str]) -> None:
    line = " ".join([program, *words])
    with (home / "calls").open("a") as calls:
        print(line, file=calls)
    if os.environ.get("FAILING") and re.match(os.environ["FAILING"], line):
        sys.exit("503 Service Unavailable")
    if program in ("skopeo", "helm"):
        os.environ["PATH"] = os.environ["PATH"].partition(":")[2]
        os.execvp(program, [program, *words])
    {"gh": gh, "cargo": cargo}[program](home, words)


if __name__ == "__main__":
    main(Path(os.environ["STAND_INS"]), Path(sys.argv[0]).name, sys.argv[1:])
