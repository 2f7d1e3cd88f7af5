#!/usr/bin/env python3
"""Runs the procedures of helm.md and kubeadm.md with real pods, while a client writes. `make pods-test` calls this.

It packages KUORUM_BIN, and starts a node with one-node.sh. With --kubeconfig it uses that cluster instead, in namespaces of its own.
PREVIOUS is the commit of the last release, and PREVIOUS_BIN its binary. KUORUM_ORACLE_DIR has the writer and the S3 server.
"""

import argparse
import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pods_helm
import pods_kubeadm
import pods_recovery
from packages import WORKSPACE, build, native, only, run
from pods_site import SCENARIOS, TOOLS_IMAGE, Need, Scenario, Site

# Importing these registers their scenarios.
MODULES = (pods_helm, pods_recovery, pods_kubeadm)
ONE_NODE = WORKSPACE / "tests/tools/one-node.sh"
CANNOT_RUN = 77
# A scenario mostly waits for Kubernetes.
SCENARIOS_AT_ONCE = 3
# The pods of all scenarios must fit on two cores, and etcdctl must not give up there.
DEFAULTS = {
    "cpu: 100m": "cpu: 40m",
    "extraEnv: []": "extraEnv: [{name: ETCDCTL_DIAL_TIMEOUT, value: 2m}, {name: ETCDCTL_COMMAND_TIMEOUT, value: 2m}]",
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"by default all of: {' '.join(SCENARIOS)}")
    parser.add_argument("--kubeconfig", type=Path, help="of an existing cluster with a default StorageClass")
    parser.add_argument("--load", help="the command that loads an image archive into that cluster, such as 'kind load image-archive'")
    # The second half of a run, inside the node's namespaces.
    parser.add_argument("--prepared", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(SCENARIOS):
        parser.error(f"no such scenario: {', '.join(unknown)}")
    if bool(arguments.kubeconfig) != bool(arguments.load):
        parser.error("--kubeconfig and --load go together")
    return arguments


def build_tools_image(scratch: Path) -> None:
    """Makes an image archive of the writer and the S3 server, which are static."""
    work = scratch / "tools"
    work.mkdir()
    run("tar", "-cf", work / "layer.tar", "-C", os.environ["KUORUM_ORACLE_DIR"], "writer", "versitygw")
    digest = hashlib.sha256((work / "layer.tar").read_bytes()).hexdigest()
    config = {"os": "linux", "architecture": native(), "config": {}, "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
    (work / "config.json").write_text(json.dumps(config))
    (work / "manifest.json").write_text(json.dumps([{"Config": "config.json", "RepoTags": [TOOLS_IMAGE], "Layers": ["layer.tar"]}]))
    run("tar", "-cf", scratch / "tools.tar", "-C", work, "config.json", "layer.tar", "manifest.json")
    shutil.rmtree(work)


def repackage(chart: Path, packages: Path, *flags: str) -> None:
    """Packages a chart's directory with other defaults, for a small machine."""
    values = (chart / "values.yaml").read_text()
    for shipped, changed in DEFAULTS.items():
        assert shipped in values
        values = values.replace(shipped, changed)
    (chart / "values.yaml").write_text(values)
    only(packages, "*.tgz").unlink()
    run("helm", "package", chart, "--destination", packages, *flags)


def build_previous(scratch: Path) -> None:
    """Packages the last release's binary, and replaces the chart with that of the release."""
    packages, source = scratch / "previous", scratch / "previous-source"
    # If neither binary names a commit, only this time tells the tags apart. An image would replace the other.
    time_of_release = "SOURCE_DATE_EPOCH=" + run("git", "log", "-1", "--format=%ct", os.environ["PREVIOUS"], cwd=WORKSPACE).strip()
    run("env", "GZIP_LEVEL=1", time_of_release, WORKSPACE / "node/packaging/build.sh", os.environ["PREVIOUS_BIN"], packages)
    source.mkdir()
    run("git", "archive", "--output", source / "chart.tar", os.environ["PREVIOUS"], "node/packaging/chart", cwd=WORKSPACE)
    run("tar", "-xf", "chart.tar", cwd=source)
    tag = run("helm", "show", "chart", only(packages, "*.tgz")).split("appVersion: ")[1].split()[0]
    repackage(source / "node/packaging/chart", packages, f"--app-version={tag}")


def prepare(scratch: Path, scenarios: list[Scenario]) -> list[Path]:
    """Returns the image archives, Kuorum's first."""
    build(scratch / "packages")
    run("tar", "-xf", only(scratch / "packages", "*.tgz"), "-C", scratch)
    repackage(scratch / "kuorum", scratch / "packages")
    build_tools_image(scratch)
    (scratch / "bin").mkdir()
    (scratch / "bin/kuorum").symlink_to(Path(os.environ["KUORUM_BIN"]).resolve())
    images = [only(scratch / "packages", "*.oci.tar"), scratch / "tools.tar"]
    if any(scenario.need == Need.PREVIOUS for scenario in scenarios):
        build_previous(scratch)
        images.append(only(scratch / "previous", "*.oci.tar"))
    return images


def run_scenario(scenario: Scenario, scratch: Path, kubeconfig: Path) -> bool:
    started, site = time.monotonic(), Site(scenario.name, scratch, kubeconfig)
    try:
        site.create()
        scenario.run(site)
    except (Exception, SystemExit):
        found = site.save_logs()
        print(f"FAILED: {scenario.name}, see {site.home}\n{traceback.format_exc()}{found}", flush=True)
        return False
    finally:
        site.remove()
    print(f"ok: {scenario.name} ({time.monotonic() - started:.0f} s){''.join(f'; {fact}' for fact in site.facts)}", flush=True)
    return True


def run_all(scenarios: list[Scenario], scratch: Path, kubeconfig: Path) -> bool:
    version = json.loads(run("kubectl", f"--kubeconfig={kubeconfig}", "get", "--raw=/version"))["gitVersion"]
    print(f"Kubernetes {version}, Helm {run('helm', 'version', '--short').strip()}", flush=True)
    together = [scenario for scenario in scenarios if scenario.need != Need.CONTROL_PLANE]
    with ThreadPoolExecutor(SCENARIOS_AT_ONCE) as pool:
        outcomes = list(pool.map(lambda scenario: run_scenario(scenario, scratch, kubeconfig), together))
    outcomes += [run_scenario(scenario, scratch, kubeconfig) for scenario in scenarios if scenario not in together]
    print(f"pods: {outcomes.count(True)} passed, {outcomes.count(False)} failed")
    return all(outcomes)


def run_on_own_node(names: list[str], scratch: Path, images: list[Path]) -> int:
    """Returns an exit code."""
    node: list[str | Path] = [ONE_NODE, scratch / "node"]
    try:
        # A volume is used only once.
        started = subprocess.run([*node, "up", images[0]], env=os.environ | {"VOLUMES": str(15 * len(names))}, check=False)
        if started.returncode != 0:
            return started.returncode
        for image in images[1:]:
            run(*node, "import", image)
        inside = [sys.executable, "-B", os.path.abspath(__file__), f"--prepared={scratch}", *names]
        return subprocess.run([*node, "run", *inside], check=False).returncode
    finally:
        if (scratch / "node/cgroups").exists():
            # A log may vanish during the copy.
            subprocess.run(["cp", "-r", scratch / "node/log", scratch / "node-log"], check=False)
            run(*node, "down")


def main() -> None:
    arguments = parse_arguments()
    scenarios = [SCENARIOS[name] for name in arguments.names or SCENARIOS]
    if arguments.prepared:
        sys.exit(not run_all(scenarios, arguments.prepared, Path(os.environ["KUBECONFIG"])))

    if arguments.kubeconfig:
        for scenario in [scenario for scenario in scenarios if scenario.need in (Need.NODE, Need.CONTROL_PLANE)]:
            print(f"NOT RUN: {scenario.name} changes the node, and so needs that of one-node.sh")
            scenarios.remove(scenario)
    scratch = Path(tempfile.mkdtemp(prefix="kuorum-pods-"))
    images = prepare(scratch, scenarios)
    if arguments.kubeconfig:
        for image in images:
            run(*shlex.split(arguments.load), image)
        code = 0 if scenarios and run_all(scenarios, scratch, arguments.kubeconfig.resolve()) else 1
    else:
        code = run_on_own_node([scenario.name for scenario in scenarios], scratch, images)
    if code not in (0, CANNOT_RUN):
        sys.exit(f"FAILED: the logs are in {scratch}")
    shutil.rmtree(scratch)
    sys.exit(code)


if __name__ == "__main__":
    main()
