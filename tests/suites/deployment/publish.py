#!/usr/bin/env python3
"""Runs the steps of node/packaging/publish.sh on packages of KUORUM_BIN.

skopeo and Helm push to a real registry on loopback, which demands a login. stand_ins.py replaces GitHub and crates.io.
"""

import filecmp
import functools
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import unittest
import urllib.request
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError

from packages import WORKSPACE, only, run

LOGIN = "maintainer:a-password"
REPOSITORY = "Some-Owner/Kuorum"
CHANGELOG = """# Changelog

## {version}-rc.1

A candidate.

## {version}

Read [this](docs/upgrading.md#steps), [that](../plugin-sdk/README.md), [more](#010) and [a site](https://example.com/a).

### Fixed

## 0.1.0

The first release.
"""
# The calls that change a release, a registry or a crate.
WRITES = ("gh release create", "gh release upload", "gh release edit", "gh release delete", "skopeo copy", "helm push", "cargo publish")


class Files(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *arguments: object) -> None:
        pass


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def write_checksums(packages: Path) -> None:
    (packages / "SHA256SUMS").write_text(run("sh", "-c", "sha256sum kuorum*", cwd=packages))


def imitate_rebuild(packages: Path, copy: Path) -> None:
    """Makes packages of the same commit in which the image, the chart and the tarball have other bytes."""
    shutil.copytree(packages, copy)
    layout, archive = copy.with_suffix(".layout"), only(copy, "*.oci.tar")
    layout.mkdir()
    run("tar", "-xf", archive, "-C", layout)
    index = json.loads((layout / "index.json").read_text())
    (named,) = index["manifests"]
    content = (layout / "blobs" / named["digest"].replace(":", "/")).read_bytes() + b"\n"
    (layout / "blobs/sha256" / sha256(content)).write_bytes(content)
    named.update(digest=f"sha256:{sha256(content)}", size=len(content))
    (layout / "index.json").write_text(json.dumps(index))
    run("tar", "-cf", archive, "-C", layout, *os.listdir(layout))
    # These bytes of a gzip file are its time.
    with only(copy, "*.tgz").open("r+b") as chart:
        chart.seek(4)
        chart.write(b"\1")
    only(copy, "*.tar.gz").write_text("another build")
    write_checksums(copy)


class Publishing(unittest.TestCase):
    registry: str
    image: str
    charts: str
    version: str
    commit: str
    tag: str
    packages: Path
    rebuilt: Path

    @classmethod
    def setUpClass(cls) -> None:
        scratch = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        command = [f"{os.environ['KUORUM_ORACLE_DIR']}/registry", LOGIN]
        server = cls.enterClassContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        assert server.stdout
        cls.registry = server.stdout.readline().strip()
        cls.image, cls.charts = (f"{cls.registry}/some-owner/kuorum/{name}" for name in ["etcd", "charts"])
        report = dict(line.split(": ", 1) for line in run(os.environ["KUORUM_BIN"], "--version").splitlines())
        cls.version = report["Kuorum Version"]
        # If the binary names no commit, build.sh labels its image "unknown".
        cls.commit = (report["Git SHA"] if re.fullmatch("[0-9a-f]{7,}", report["Git SHA"]) else "unknown").ljust(40, "0")
        cls.tag = f"{report['etcd Version']}-kuorum.{cls.version}"

        cls.packages, cls.rebuilt, notices = scratch / "the packages", scratch / "rebuilt", scratch / "notices"
        notices.mkdir()
        (notices / "sbom.cdx.json").write_text("{}")
        variables = ["GZIP_LEVEL=1", f"NOTICES={notices}", f"IMAGE_NAME={cls.image}"]
        run("env", *variables, WORKSPACE / "node/packaging/build.sh", os.environ["KUORUM_BIN"], cls.packages)
        # publish.sh only copies and hashes these two, which takes seconds at their real size.
        for pattern in ["*.deb", "*.tar.gz"]:
            only(cls.packages, pattern).write_text(pattern)
        write_checksums(cls.packages)
        imitate_rebuild(cls.packages, cls.rebuilt)

    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.source, self.assets, self.bundle = self.home / "source", self.home / "release", self.home / "attestation.json"
        for name in ["Cargo.toml", "plugin-sdk/Cargo.toml", "plugin-sdk/support/Cargo.toml", "node/packaging/publish.sh"]:
            (self.source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(WORKSPACE / name, self.source / name)
        (self.source / "node/CHANGELOG.md").write_text(CHANGELOG.format(version=self.version))
        self.bundle.write_text('{"mediaType": "a bundle"}')
        for directory in ["bin", "index/ku/or"]:
            (self.home / directory).mkdir(parents=True)
        for program in ["gh", "cargo", "skopeo", "helm"]:
            (self.home / "bin" / program).symlink_to(Path(__file__).resolve().with_name("stand_ins.py"))

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Files, directory=self.home / "index")))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        index = f"http://127.0.0.1:{server.server_port}"
        (self.home / "index/config.json").write_text(json.dumps({"dl": f"{index}/crates"}))

        actor, token = LOGIN.split(":")
        # No real token of the caller reaches the script.
        self.environment = {
            "PATH": f"{self.home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.home),
            "STAND_INS": str(self.home),
            "REGISTRY": self.registry,
            "CRATES_INDEX": index,
            "CARGO_REGISTRY_TOKEN": "a-token",
            "GH_TOKEN": token,
            "GITHUB_ACTIONS": "true",
            "GITHUB_ACTOR": actor,
            "GITHUB_REF_NAME": f"v{self.version}",
            "GITHUB_REPOSITORY": REPOSITORY,
            "GITHUB_SERVER_URL": "https://github.example",
            "GITHUB_SHA": self.commit,
        }
        self.addCleanup(self.empty_registry)

    def manifest(self, repository: str, tag: str, method: str = "GET") -> bytes | None:
        url = f"http://{repository.replace('/', '/v2/', 1)}/manifests/{tag}"
        request = urllib.request.Request(url, headers={"Authorization": "Bearer a-token"}, method=method)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
                return bytes(response.read())
        except HTTPError as error:
            with error:
                self.assertEqual(error.code, 404)
            return None

    def empty_registry(self) -> None:
        self.manifest(self.image, self.tag, "DELETE")
        self.manifest(f"{self.charts}/kuorum", self.version, "DELETE")

    def attempt(self, *arguments: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        (self.home / "calls").write_text("")
        command = [self.source / "node/packaging/publish.sh", *arguments]
        environment = self.environment | variables
        return subprocess.run(command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)

    def step(self, *arguments: str | Path, **variables: str) -> str:
        done = self.attempt(*arguments, **variables)
        self.assertEqual(done.returncode, 0, done.stdout)
        return done.stdout

    def writes(self) -> list[str]:
        """What the last step has changed."""
        return [line for line in (self.home / "calls").read_text().splitlines() if line.startswith(WRITES)]

    def assert_refused(self, reason: str, *arguments: str | Path, **variables: str) -> None:
        done = self.attempt(*arguments, **variables)
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertRegex(done.stdout, f"::error::.*{reason}")
        self.assertEqual(self.writes(), [])

    def interrupt_upload(self, call: str) -> None:
        self.assertIn("503 Service Unavailable", (done := self.attempt("upload", self.packages, self.bundle, FAILING=call)).stdout)
        self.assertNotEqual(done.returncode, 0)

    def release(self) -> dict[str, str]:
        return dict(json.loads((self.home / "release.json").read_text()))

    def assert_uploaded(self, packages: Path) -> None:
        """The release and the registry have exactly these packages, and the checksums cover all that is attached."""
        names = {*os.listdir(packages), f"kuorum-{self.version}.sigstore.json"}
        self.assertEqual(set(os.listdir(self.assets)), names)
        checked = run("sha256sum", "--check", "SHA256SUMS", cwd=self.assets).replace(": OK", "").splitlines()
        self.assertEqual({*checked, "SHA256SUMS"}, names)
        self.assertStartsWith((self.assets / "SHA256SUMS").read_text(), (packages / "SHA256SUMS").read_text())
        (named,) = json.loads(run("tar", "-xOf", only(packages, "*.oci.tar"), "index.json"))["manifests"]
        self.assertEqual(f"sha256:{sha256(self.manifest(self.image, self.tag) or b'')}", named["digest"])
        (layer,) = json.loads(self.manifest(f"{self.charts}/kuorum", self.version) or b"")["layers"]
        self.assertEqual(layer["digest"], f"sha256:{sha256(only(packages, '*.tgz').read_bytes())}")

    def test_a_tag_publishes_the_release_the_image_and_the_chart(self) -> None:
        self.step("check")
        subjects = self.step("subjects", self.packages)
        self.step("upload", self.packages, self.bundle)
        self.assertTrue(self.release()["isDraft"])
        self.step("finish")
        self.assertFalse(self.release()["isDraft"])
        self.assert_uploaded(self.packages)
        image_digest = sha256(self.manifest(self.image, self.tag) or b"")
        self.assertEqual(subjects, f"{(self.packages / 'SHA256SUMS').read_text()}{image_digest}  {self.image}\n")

        pulled = self.home / "pulled"
        run("skopeo", "copy", "--all", "--src-tls-verify=false", f"--src-creds={LOGIN}", f"docker://{self.image}:{self.tag}", f"oci:{pulled}")
        with tarfile.open(only(self.packages, "*.oci.tar")) as archive:
            blobs = {Path(member.name).name for member in archive if member.isfile() and member.name.startswith("blobs/")}
        self.assertEqual({sha256(blob.read_bytes()) for blob in pulled.glob("blobs/sha256/*")}, blobs)

        user, password = LOGIN.split(":")
        flags = ["--plain-http", f"--username={user}", f"--password={password}", f"--version={self.version}"]
        run("helm", "pull", *flags, f"oci://{self.charts}/kuorum", cwd=self.home)
        self.assertTrue(filecmp.cmp(only(self.home, "*.tgz"), only(self.packages, "*.tgz"), shallow=False))
        rendered = run("helm", "template", only(self.home, "*.tgz")).splitlines()
        self.assertEqual({line.strip() for line in rendered if " image: " in line}, {f'image: "{self.image}:{self.tag}"'})

        files = f"https://github.example/{REPOSITORY}/blob/v{self.version}"
        changes, install = self.release()["body"].split("### Install")
        links = f"[this]({files}/node/docs/upgrading.md#steps), [that]({files}/plugin-sdk/README.md), [more]({files}/node/CHANGELOG.md#010)"
        self.assertEqual(changes.strip(), f"Read {links} and [a site](https://example.com/a).\n\n### Fixed")
        self.assertIn(f"`{self.image}:{self.tag}`, with the digest `sha256:{image_digest}`", install)

    def test_the_build_gets_the_image_name_and_a_maintainer(self) -> None:
        (self.source / "Makefile").write_text('release:\n\t@echo "$$IMAGE_NAME $$DEBFULLNAME <$$DEBEMAIL> $(PACKAGE_DIR)"\n')
        git = ["env", "-i", "git", "-C", str(self.source), "-c", "user.name=An Author", "-c", "user.email=author@example.com"]
        run(*git, "init")
        run(*git, "commit", "--allow-empty", "--message=Release")
        self.assertIn(f"{self.image} An Author <author@example.com> {self.home}/out\n", self.step("build", self.home / "out", DEBEMAIL=""))
        self.assertIn("<team@example.com>", self.step("build", self.home / "out", DEBEMAIL="team@example.com"))

    def test_a_tag_that_does_not_fit_the_source_is_refused(self) -> None:
        for arguments in [["check"], ["upload", str(self.packages), str(self.bundle)], ["sdk"], ["finish"]]:
            self.assert_refused("Cargo.toml has the version", *arguments, GITHUB_REF_NAME="v99.0.0")
        self.assert_refused("no valid image name", "check", GITHUB_REPOSITORY="owner/kuorum-")
        self.assert_refused("GITHUB_SHA is not set", "check", GITHUB_SHA="")
        self.assert_refused("usage", "upload")
        for heading in ["Unreleased\n\nA change.", f"{self.version}-rc.1\n\nA change.", f"{self.version}\n"]:
            (self.source / "node/CHANGELOG.md").write_text(f"## {heading}\n## 0.1.0\n\nThe first release.\n")
            self.assert_refused("has no section", "check")

    def test_a_release_that_was_published_without_packages_is_refused(self) -> None:
        self.assets.mkdir()
        (self.home / "release.json").write_text('{"isDraft": false}')
        self.assert_refused("published without packages", "check")

    def test_other_packages_than_those_of_the_tag_are_refused(self) -> None:
        self.assert_refused("are of the commit", "upload", self.packages, self.bundle, GITHUB_SHA="f" * 40)
        self.assert_refused("name the image", "upload", self.packages, self.bundle, GITHUB_REPOSITORY="a/fork")
        self.assert_refused("provenance bundle", "upload", self.packages, self.home / "missing")
        copy = shutil.copytree(self.packages, self.home / "copy")
        only(copy, "*.cdx.json").unlink()
        self.assert_refused("do not match their SHA256SUMS", "upload", copy, self.bundle)
        write_checksums(copy)
        self.assert_refused("has no SBOM", "upload", copy, self.bundle)

    def test_an_outage_or_a_refused_login_does_not_count_as_absence(self) -> None:
        for call in ["gh release view", "skopeo inspect .*/etcd:", "skopeo inspect .*/charts/"]:
            self.assert_refused("could not be read", "upload", self.packages, self.bundle, FAILING=call)
        self.assert_refused("could not be read", "upload", self.packages, self.bundle, GH_TOKEN="wrong")

    def test_a_second_run_completes_an_interrupted_upload(self) -> None:
        for call in ["gh release create", "gh release upload .*deb", "gh release upload .*SHA256SUMS", "skopeo copy", "helm push"]:
            self.interrupt_upload(call)
            if call.startswith("gh"):
                self.assertIsNone(self.manifest(self.image, self.tag))
                self.assert_refused("the draft of .* is (absent|incomplete)", "finish")
        self.step("upload", self.packages, self.bundle)
        self.assert_uploaded(self.packages)

    def test_a_new_build_replaces_a_draft_while_nothing_is_pushed(self) -> None:
        self.interrupt_upload("skopeo copy")
        self.step("upload", self.rebuilt, self.bundle)
        self.assert_uploaded(self.rebuilt)

    def test_a_new_build_changes_nothing_once_the_image_is_pushed(self) -> None:
        self.interrupt_upload("helm push")
        self.bundle.write_text("the provenance of the second build")
        self.assertIn("An earlier run has uploaded", self.step("upload", self.rebuilt, self.bundle))
        self.step("finish")
        for arguments in [["check"], ["upload", str(self.rebuilt), str(self.bundle)], ["finish"]]:
            self.step(*arguments)
            self.assertEqual(self.writes(), [])
        self.assert_uploaded(self.packages)
        self.assertIn("a bundle", only(self.assets, "*.sigstore.json").read_text())

    def test_a_version_in_the_registry_is_never_replaced(self) -> None:
        self.step("upload", self.packages, self.bundle)
        shutil.rmtree(self.assets)
        (self.home / "release.json").unlink()
        self.assert_refused("/etcd:.* is not replaced", "upload", self.rebuilt, self.bundle)
        self.manifest(self.image, self.tag, "DELETE")
        self.assert_refused("/charts/kuorum:.* is not replaced", "upload", self.rebuilt, self.bundle)

    def published_crates(self) -> list[str]:
        return [line.split()[-1] for line in self.writes()]

    def test_without_a_token_the_sdk_is_skipped_with_a_warning(self) -> None:
        self.assertRegex(self.step("sdk", CARGO_REGISTRY_TOKEN=""), "::warning::.*NOT PUBLISHED")
        self.assertEqual(self.published_crates(), [])

    def test_each_crate_is_published_once_and_in_order(self) -> None:
        self.assertNotEqual(self.attempt("sdk", FAILING="cargo publish .*-sdk$").returncode, 0)
        self.assertEqual(self.published_crates(), ["kuorum-plugin-support", "kuorum-plugin-sdk"])
        self.step("sdk")
        self.assertEqual(self.published_crates(), ["kuorum-plugin-sdk"])
        self.assertNotIn("::warning::", self.step("sdk", GITHUB_SHA="f" * 40))
        self.assertEqual(self.published_crates(), [])
        self.raise_sdk_version()
        self.step("sdk")
        self.assertEqual(self.published_crates(), ["kuorum-plugin-sdk"])

    def raise_sdk_version(self) -> None:
        manifest = self.source / "plugin-sdk/Cargo.toml"
        manifest.write_text(manifest.read_text().replace('\nversion = "', '\nversion = "1', 1))

    def test_a_published_crate_with_other_content_is_skipped_with_a_warning(self) -> None:
        self.step("sdk")
        (self.source / "plugin-sdk/support/new.rs").touch()
        self.raise_sdk_version()
        output = self.step("sdk")
        self.assertRegex(output, "new.rs\n::warning::.*kuorum-plugin-support .* OTHER CONTENT")
        self.assertRegex(output, "::warning::.*kuorum-plugin-sdk .* NOT PUBLISHED")
        self.assertEqual(self.published_crates(), [])
        shutil.rmtree(self.home / "index/crates")
        self.assert_refused("could not be downloaded", "sdk")


if __name__ == "__main__":
    unittest.main()
