"""Lost volumes, lost quorums, restores and the standby, by the steps that helm.md and `kuorum status` print."""

import json
import re

from pods_helm import GIVE_UP, INSTALL, correct
from pods_site import BACKUPS, NO_METADATA, S3_KEY, UPGRADE, Site, block, commands_in, scenario

RECOVER = "Recover from a lost quorum"
RESTORE = "Restore the chart's backups"
REHEARSE = "Rehearse a restore"
# A key pair for tests.
RECIPIENT = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5"
IDENTITY = "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW"


def printed_steps(site: Site, pod: str) -> list[str]:
    """The commands that `status` prints for a lost quorum, once every pod has answered."""

    def find() -> list[str] | None:
        status = site.status(pod)
        lost = next((problem for problem in status.get("problems", []) if problem["code"] == "no-quorum"), None)
        has_all_answers = all(member["state"] for member in status.get("members", []))
        return commands_in(" ".join(lost["steps"])) if lost and has_all_answers else None

    commands = site.until("status prints the steps", find)
    assert all(command.startswith(f"kubectl exec -n {site.namespace} ") for command in commands), commands
    return commands


def in_guide(site: Site, number: int, placeholder: str, pod: str) -> str:
    return block("helm.md", RECOVER, number, {placeholder: f"-n {site.namespace} {pod}"}).strip()


@scenario()
def lost_quorum(site: Site) -> None:
    """Fault 5: `status` printed steps that the chart refused. Without backups, and with the last pod as the survivor."""
    site.sh(INSTALL)
    site.start_writer()
    force = in_guide(site, 1, "SURVIVOR", "kuorum-2")
    site.fails(force, "has a leader with a quorum")
    written = site.writes_commit()
    # This read waits until the survivor has them.
    assert set(written) <= site.keys("kuorum-2")

    site.lose_volumes(0, 1)
    assert printed_steps(site, "kuorum-0")[0] == force == printed_steps(site, "kuorum-2")[0]
    site.fails(block("helm.md", RECOVER), force)
    site.fails(in_guide(site, 1, "SURVIVOR", "kuorum-0"), "the best survivor is kuorum-2")
    site.sh(force)
    site.heals()
    site.fails(force, "has a leader with a quorum")
    site.start_writer()
    site.has_all_writes(written)


@scenario()
def lost_quorum_twice(site: Site) -> None:
    """With TLS, passwords and backups. First two of five pods survive, and then one that restarts without a quorum."""
    site.install_as_in_the_guide("replicas=5")
    site.guide("Turn on passwords")
    site.start_writer()
    written = site.writes_commit()
    assert set(written) <= site.keys("kuorum-1") & site.keys("kuorum-3")

    site.lose_volumes(0, 2, 4)
    force, rebuild, _ = printed_steps(site, "kuorum-0")
    survivor, other = ("kuorum-1", "kuorum-3") if "kuorum-1" in force else ("kuorum-3", "kuorum-1")
    assert [force, rebuild] == [in_guide(site, 1, "SURVIVOR", survivor), in_guide(site, 2, "POD", other)]
    site.sh(f"{force}; {rebuild}")
    site.heals(5)
    site.start_writer()
    site.has_all_writes(written)

    written += site.writes_commit()
    assert set(written) <= site.keys("kuorum-4")
    site.lose_volumes(0, 1, 2, 3)
    site.sh("kubectl delete pod kuorum-4")
    site.sh(printed_steps(site, "kuorum-4")[0])
    site.heals(5)
    site.start_writer()
    site.has_all_writes(written)
    site.sh(f"{UPGRADE} --set podLabels.a=b")


@scenario()
def pods_that_do_not_return(site: Site) -> None:
    """`status` said "healthy" with one of three members."""
    site.sh(INSTALL)
    # The next pods can't mount this volume.
    volume = {"name": "missing", "secret": {"secretName": "missing"}}
    container = {"name": "kuorum", "volumeMounts": [{"name": "missing", "mountPath": "/missing"}]}
    template = {"spec": {"volumes": [volume], "containers": [container]}}
    patch = {"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}, "template": template}}
    site.sh(f"kubectl patch statefulset kuorum -p '{json.dumps(patch)}'; kubectl delete pod kuorum-1 kuorum-2 --grace-period=1")
    site.until("the survivor goes on alone", lambda: site.attempt(in_guide(site, 1, "SURVIVOR", "kuorum-0")).returncode == 0)

    advice = site.until("status names a missing member", lambda: site.problem("member-missing"))["advice"]
    assert [problem["member"] for problem in site.status()["problems"] if problem["code"] == "member-missing"] == ["kuorum-1", "kuorum-2"]
    site.fails("kubectl exec kuorum-0 -- kuorum status", "kuorum-1", "kuorum-2")
    site.until("the advice shows the cause", lambda: 'secret "missing" not found' in site.sh(commands_in(advice)[0]))

    site.sh("kubectl create secret generic missing; kubectl delete pvc/data-kuorum-{1,2} pod/kuorum-{1,2}")
    site.heals()
    assert not site.problem("member-missing")


@scenario()
def refused_restore(site: Site) -> None:
    """The pods exited, and Helm waited out its timeout without naming the cause."""
    site.start_s3_with_key()
    site.sh(f"helm install source kuorum-*.tgz --set 'replicas=1,backup.to={BACKUPS},{S3_KEY}'")
    site.sh("kubectl exec source-kuorum-0 -- etcdctl put /before v; kubectl exec source-kuorum-0 -- kuorum backup now")
    site.sh("helm uninstall source --wait")

    mistyped = BACKUPS.replace("prod", "prdo")
    site.fails_by_itself(f"{INSTALL} --set 'restore.from={mistyped}' {NO_METADATA}", "can't start", "has no credentials")
    site.fails_by_itself(f"{UPGRADE} --set '{S3_KEY}'", "can't start", "prdo")
    site.until("status names the cause", lambda: "prdo" in site.attempt("kubectl exec kuorum-0 -- kuorum status").stdout)
    assert site.restarts() == ["0"] * 3
    correct(site, f"'restore.from={BACKUPS}'")
    assert "/before" in site.keys()


@scenario()
def rehearsal(site: Site) -> None:
    """Twice under one name. The second goes back to before a change of root's password, and has backups of its own."""
    site.start_s3_with_key()
    site.sh(f"{INSTALL} --set 'replicas=1,backup.to={BACKUPS},{S3_KEY}'")
    site.guide("Turn on passwords")
    run = "kubectl exec kuorum-0 --"
    site.sh(f"{run} kuorum plugin load builtin:backup-retention --wait 300; {run} kuorum plugin activate backup-retention")
    site.sh(f"{run} etcdctl put /k v --user=root:secret; {run} kuorum backup now")

    rehearse = block("helm.md", REHEARSE, 0, {'"URL"': f'"{BACKUPS}"'})
    site.sh(rehearse)
    assert "/k" in site.keys("kuorum-rehearsal-0")
    assert re.search("(?m)^backup-retention .*enforce", site.sh("kubectl exec kuorum-rehearsal-0 -- kuorum plugin list"))
    site.fails(f"helm uninstall kuorum-rehearsal --wait; {rehearse}", REHEARSE)
    site.guide(REHEARSE, 1)

    # The backups have the old password, as after a later change.
    secret = "kubectl create secret generic kuorum-root --dry-run=client -o yaml --from-literal=user=root:{} | kubectl replace -f -"
    site.sh(secret.format("newer"))
    with_backups = rehearse.replace("backup.to=", f"'backup.to={BACKUPS.replace('prod', 'rehearsal')}'")
    site.fails_by_itself(with_backups, "kuorum-root", "A restore brings back the users and passwords")
    site.sh(secret.format("secret"))
    site.sh(UPGRADE.replace("kuorum ", "kuorum-rehearsal "))


@scenario()
def two_histories(site: Site) -> None:
    """Two pods were only down, and return while the forced one is away."""
    site.sh(INSTALL)
    site.sh("kubectl exec kuorum-0 -- etcdctl put /before v")
    spec = site.get("statefulset kuorum")["spec"]

    def run_pods(first: int, count: int) -> None:
        changed = spec | {"ordinals": {"start": first}, "replicas": count}
        site.apply({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "kuorum"}, "spec": changed})

    def put(pod: str, key: str) -> None:
        site.until(f"{pod} serves", lambda: site.attempt(f"kubectl exec {pod} -- etcdctl put {key} v").returncode == 0)

    def is_in_conflict(pod: str) -> bool:
        return any(problem["member"] == pod and "Two histories" in problem["advice"] for problem in site.status(pod).get("problems", []))

    site.sh("kubectl delete statefulset kuorum --cascade=orphan; kubectl delete pod kuorum-1 kuorum-2 --grace-period=1")
    site.sh(in_guide(site, 1, "SURVIVOR", "kuorum-0"))
    put("kuorum-0", "/forced")
    site.sh("kubectl delete pod kuorum-0")
    run_pods(1, 2)
    put("kuorum-1", "/majority")
    run_pods(0, 3)

    for pod in ["kuorum-1", "kuorum-2"]:
        site.until("status names the pod", lambda: is_in_conflict(pod))  # noqa: B023
        site.guide("Two histories", 0, {"POD": pod})
    site.heals()
    assert site.keys("kuorum-2") == {"/before", "/forced"}
    salvage, diff = commands_in(site.problem("set-aside")["advice"])
    site.sh(salvage)
    assert "/majority" in site.attempt(diff).stdout


@scenario()
def lost_volumes(site: Site) -> None:
    """Fault 3: without the first claim, Helm advised deleting the others."""
    site.sh(INSTALL)
    site.start_writer()
    site.guide("Replace a lost volume", 0, {"POD": "kuorum-1"})
    site.heals()
    site.no_write_has_failed()

    written = site.writes("ok")
    site.sh("helm uninstall kuorum --wait; kubectl delete pvc data-kuorum-0")
    site.fails(f"{INSTALL} --set tls.secret=tls", "cannot change")
    site.sh(INSTALL)
    site.has_all_writes(written)

    # One claim is no quorum, but it has the data.
    site.sh("helm uninstall kuorum --wait; kubectl delete pvc data-kuorum-0 data-kuorum-2")
    site.fails(f"{INSTALL} {GIVE_UP}")
    site.sh(printed_steps(site, "kuorum-0")[0])
    site.sh(UPGRADE)
    assert set(written) <= site.keys()

    site.sh("helm uninstall kuorum --wait; kubectl delete pvc -l app.kubernetes.io/name=kuorum")
    refusal = site.fails(INSTALL, "has run before")
    assert re.findall("kubectl .*", refusal) == [f"kubectl delete -n {site.namespace} configmap kuorum-formed"]


@scenario()
def restore(site: Site) -> None:
    """From encrypted backups. Fault 8: a second restore did nothing, and Helm printed "deployed"."""
    site.sh(f"kubectl create secret generic age --from-literal=key={IDENTITY}")
    mount = "extraVolumes[0].name=age,extraVolumes[0].secret.secretName=age,extraVolumeMounts[0].name=age,extraVolumeMounts[0].mountPath=/age"
    site.install_as_in_the_guide(mount, f"extraArgs={{--backup-recipients={RECIPIENT}}}")
    site.start_writer()
    written = site.writes_commit()
    site.sh("kubectl exec kuorum-0 -- kuorum backup now")
    site.fails(f"kubectl exec kuorum-0 -- kuorum backup verify '{BACKUPS}'", "key missing")
    site.stop_writer()

    site.lose_volumes(0, 1, 2)
    site.until("status says that none has data", lambda: RESTORE in site.problem("no-quorum").get("advice", ""))
    verify = {"verify URL": f"verify '{BACKUPS}' --identity /age/key"}
    source = {'"URL"': f'"{BACKUPS}", "identity": "/age/key"'}
    values = verify | source
    site.guide(RESTORE, 0, values)
    assert set(written) <= site.keys()
    site.sh(UPGRADE)

    site.sh("kubectl exec kuorum-0 -- etcdctl put /later v")
    site.fails(f"{UPGRADE} --set restore.revision=3", "would have no effect")
    site.fails(block("helm.md", RESTORE, 0, values), "restore had no effect")
    assert "/later" in site.keys()
    site.sh(f"{UPGRADE} --set restore=null")

    revision = site.status()["members"][0]["revision"]
    site.sh("kubectl exec kuorum-0 -- etcdctl del --prefix /")
    page = ("helm.md", "Replace the data of a release")
    site.sh(block(*page, 0, verify) + block(*page, 1, source | {"REVISION": str(revision)}))
    assert {*written, "/later"} <= site.keys()

    # The revision of that restore must not count for the next one.
    site.sh("kubectl exec kuorum-0 -- etcdctl put /last v; kubectl exec kuorum-0 -- kuorum backup now")
    site.lose_volumes(0, 1, 2)
    site.guide(RESTORE, 0, values)
    assert "/last" in site.keys()


@scenario()
def standby(site: Site) -> None:
    site.sh(INSTALL)
    site.start_writer()
    members = site.get("configmap kuorum-members")["data"]["ETCD_INITIAL_CLUSTER"]
    (site.home / "standby.yaml").write_text(json.dumps({"standby": True, "replicas": 1, "peers": members}))
    site.sh("helm install kuorum-far kuorum-*.tgz --values standby.yaml")
    site.no_write_has_failed()
    written = site.writes("ok")
    read = "kubectl exec kuorum-far-0 -- etcdctl get --prefix / --keys-only"
    site.until("the standby has the writes", lambda: set(written) <= set(site.sh(f"{read} --consistency=s").split()))

    site.sh("helm uninstall kuorum --wait")
    site.until("the voters are gone", lambda: len(site.uids("pods")) == 1)
    steps = site.until("status prints the failover", lambda: site.problem("no-quorum", "kuorum-far-0").get("steps"))
    (force,) = commands_in(" ".join(steps))
    site.sh(force)
    site.until("the standby leads", lambda: site.attempt("kubectl exec kuorum-far-0 -- etcdctl put k v").returncode == 0)
    assert set(written) <= set(site.sh(read).split())
