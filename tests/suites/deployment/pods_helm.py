"""The ordinary procedures of helm.md, and the ways back from a wrong value."""

import json
import re
import time

from pods_site import BACKUPS, NO_METADATA, S3_KEY, UPGRADE, Need, Site, block, commands_in, scenario

INSTALL = "helm install kuorum kuorum-*.tgz"
# For a command that can't succeed.
GIVE_UP = "--timeout 45s"
GUARD = """
[plugins.admission-guard]
component = "builtin:admission-guard"
mode = "enforce"
config = { protected = [{ prefix = "/boot/", refuse = ["put"] }] }
"""


def correct(site: Site, value: str) -> None:
    """The guide's upgrade must end with three members that serve, on the same volumes."""
    claims = site.uids("pvc")
    assert "STATUS: deployed" in site.guide("Correct a bad value", 0, {"NAME=VALUE": value})
    assert site.sh("kubectl exec kuorum-0 -- etcdctl put k v").strip() == "OK"
    assert len(site.voters()) == 3 and site.uids("pvc") == claims


@scenario(Need.PREVIOUS)
def upgrade_from_the_last_release(site: Site) -> None:
    """With its values unchanged: first with the old image pinned, and back, and then with the new one."""
    previous = site.sh(f"ls {site.scratch}/previous/*.tgz").strip()
    tag = site.sh(f"helm show chart {previous}").split("appVersion: ")[1].split()[0]
    site.start_s3()
    site.sign_members()
    site.guide("Install the Helm chart", 0, {"kuorum-*.tgz": f"{previous} --wait"})
    site.start_writer()
    site.sh(f"helm upgrade kuorum kuorum-*.tgz --reuse-values --set image.tag={tag} --wait")
    site.sh("helm rollback kuorum --wait")
    site.heals()
    site.guide("Upgrade the release")
    builds = json.loads(site.sh("kubectl exec kuorum-0 -- kuorum upgrade status --output json"))
    assert tag not in site.sh("kubectl get pods -o jsonpath='{..image}'") and not builds["can_finalize"], builds
    site.no_write_has_failed()


@scenario()
def scaling(site: Site) -> None:
    """Fault 7: Helm ended while the surplus pods were still voters."""
    site.sh(INSTALL)
    site.start_writer()
    first = site.get("pod kuorum-0")["metadata"]["uid"]
    for count in [5, 3, 1]:
        site.guide("Scale the cluster", 0, {"COUNT": str(count)})
        assert site.voters() == [f"kuorum-{number}" for number in range(count)]
    site.fails(f"{UPGRADE} --set replicas=3,podLabels.a=b", "helm rollback", "replicas=1 first")
    site.sh("helm rollback kuorum --wait")
    site.heals()
    assert site.get("pod kuorum-0")["metadata"]["uid"] == first
    site.fails(f"{UPGRADE} --set replicas=1,podLabels.a=b", "both at once")
    site.no_write_has_failed()


@scenario()
def passwords(site: Site) -> None:
    """Faults 1, 9 and 10: no command could log in, no snapshot got out, and `helm test --logs` failed."""
    site.install_as_in_the_guide()
    site.start_writer()
    # A slow disk is a warning.
    assert "Succeeded" in site.guide("Install the Helm chart", 1, {"kuorum status": "kuorum status --fail-on critical"})
    site.guide("Turn on passwords")
    status = "kubectl exec kuorum-1 -- kuorum status --fail-on critical"
    site.sh(f"{status}; {status} --user root:secret; {status} --user root --password secret")
    site.sh("echo secret | kubectl exec -i kuorum-1 -- kuorum backup list --user root")
    site.fails(f"{status} --user root:wrong", "can't log in")
    site.fails(f"{status} --user=", "user name not found", "--user")
    site.sh("kubectl exec kuorum-0 -- kuorum backup now; helm test kuorum --logs")

    saved = site.writes_commit()
    site.guide("Save a snapshot")
    assert set(saved) <= set(site.sh("kuorum keys list --prefix /w/ --from snapshot.db").split())
    site.has_all_writes()


@scenario()
def wrong_image(site: Site) -> None:
    """Fault 2: a corrected value reached only the last pod."""
    site.fails(f"{INSTALL} --set image.repository=localhost/wrong,image.pullPolicy=Never --timeout 15s")
    correct(site, "image.repository=localhost/kuorum/etcd")


@scenario()
def claims_that_the_statefulset_owns(site: Site) -> None:
    """With this retention policy, replacing the StatefulSet would delete the claims."""
    site.fails(f"{INSTALL} --set image.repository=localhost/wrong,image.pullPolicy=Never --timeout 15s")
    patch = {"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}}
    site.sh(f"kubectl patch statefulset kuorum -p '{json.dumps(patch)}'")
    site.until("it owns the claims", lambda: site.sh("kubectl get pvc -o jsonpath='{..ownerReferences}'").count("StatefulSet") == 3)
    claims = site.uids("pvc")

    # Only Kubernetes 1.37 and later completes this by itself.
    site.attempt(f"{UPGRADE} --set image.repository=localhost/kuorum/etcd {GIVE_UP}")
    assert site.uids("pvc") == claims
    site.sh("kubectl delete pods -l app.kubernetes.io/component=member")
    site.heals()
    assert site.uids("pvc") == claims


@scenario()
def missing_credentials(site: Site) -> None:
    site.start_s3_with_key()
    site.fails_by_itself(f"{INSTALL} --set 'backup.to={BACKUPS}' {NO_METADATA}", "has no credentials")
    correct(site, f"'{S3_KEY}'")


@scenario()
def resource_quota(site: Site) -> None:
    """The jobs took the share of a fourth member."""
    site.sh("kubectl create quota memory --hard=limits.memory=7Gi")
    site.until("the quota is in force", lambda: site.get("quota memory")["status"].get("used"))
    site.sh(f"{INSTALL} --set resources.limits.memory=2Gi,extraArgs={{--log-level=info}}; {UPGRADE}")
    site.heals()


@scenario()
def atomic_install_with_a_wrong_storage_class(site: Site) -> None:
    """The claims of the first attempt made each later one time out."""
    install = "helm upgrade kuorum kuorum-*.tgz --install --atomic"
    site.fails(f"{install} --set storage.className=wrong --timeout 15s")
    assert len(site.uids("pvc")) == 3 and not site.get("statefulset kuorum")
    site.fails(f"{install} --set storage.className=other", "none has data")
    site.follow_refusal(site.fails(install, "none has data"))
    site.sh(install)
    site.heals()


@scenario()
def wrong_storage_class_and_domain(site: Site) -> None:
    site.fails(f"{INSTALL} --set storage.className=wrong,clusterDomain=wrong.local --timeout 15s")
    site.until("the claims exist", lambda: len(site.uids("pvc")) == 3)
    refusal = site.fails(f"{UPGRADE} --set storage.className=", "none has data")
    site.follow_refusal(refusal)
    site.fails(f"{UPGRADE} --set storage.className= --timeout 15s")
    site.until("the claims exist again", lambda: len(site.uids("pvc")) == 3)
    correct(site, "clusterDomain=cluster.local,storage.className=")
    site.sh(f"helm uninstall kuorum --wait; {INSTALL}")
    site.fails(f"{UPGRADE} --set clusterDomain=wrong.local", "cannot change")


@scenario()
def misspelled_flag(site: Site) -> None:
    """Faults 2 and 10: Helm printed "deployed" while a member crashed, or while none served."""
    site.sh(INSTALL)
    site.start_writer()
    pods, typo = site.uids("pods"), "--set extraArgs={--auto-compaction-retension=1h}"
    site.fails(f"{UPGRADE} {typo}", "did you mean '--auto-compaction-retention'")
    site.fails(f"{UPGRADE} --set image.tag=missing,image.pullPolicy=Never --timeout 15s")
    assert site.uids("pods") == pods
    # Only the member's start finds this one.
    site.fails_by_itself(f"{UPGRADE} --set extraArgs={{--heartbeat-interval=900}}", "kuorum-2 can't start", "--heartbeat-interval")
    site.until("status names the flag", lambda: "--heartbeat-interval" in site.problem("member-waiting").get("text", ""))
    site.sh("helm rollback kuorum 1 --wait")
    site.no_write_has_failed()

    written = site.writes("ok")
    site.fails(f"helm uninstall kuorum --wait; {INSTALL} {typo}", "did you mean")
    correct(site, "extraArgs={--auto-compaction-retention=1h}")
    site.has_all_writes(written)


@scenario()
def wrong_certificate(site: Site) -> None:
    """Fault 4: waiting members kept the wrong certificate, and `status` did not name it."""
    create = "kubectl create secret generic tls --from-file=tls.crt,tls.key,ca.crt"
    site.sign(".", "kuorum", f"DNS:kuorum.{site.namespace}.svc.cluster.local")
    site.sh(create)
    site.fails(f"{INSTALL} --set tls.secret=tls {GIVE_UP}")
    site.until("status names the name", lambda: "certificate is valid for" in site.attempt("kubectl exec kuorum-0 -- kuorum status").stderr)
    assert site.sh("kubectl logs kuorum-0").count("rejected connection on peer") < 100

    pods = site.uids("pods")
    site.sign_members()
    site.sh(f"{create} --dry-run=client -o yaml | kubectl replace -f -")
    site.heals()
    site.guide("Correct a bad value", 0, {" --set NAME=VALUE": ""})
    assert site.uids("pods") == pods and site.restarts() == ["0"] * 3 and site.get("configmap kuorum-formed")


@scenario()
def policies(site: Site) -> None:
    """Fault 8: a new policiesConfigMap did nothing, and nobody was told."""
    (site.home / "policies.toml").write_text(GUARD)
    site.sh(f"kubectl create configmap policies --from-file=policies.toml; {INSTALL}")
    site.start_writer()
    notes = site.sh(f"{UPGRADE} --set policiesConfigMap=policies")
    printed = block("helm.md", "Change the policies").replace("exec ", f"exec -n {site.namespace} ")
    assert "NOT applied" in notes and all(line in notes for line in printed.splitlines()), notes
    site.guide("Change the policies")
    site.fails("kubectl exec kuorum-0 -- etcdctl put /boot/k v", "is protected")
    assert "stay in force" in site.sh(f"{UPGRADE} --set policiesConfigMap=")
    site.has_all_writes()


@scenario()
def evictions_and_a_pod_that_is_down(site: Site) -> None:
    site.sh(INSTALL)
    site.start_writer()

    def evict(pod: str) -> str:
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        return f"echo '{eviction}' | kubectl create --raw /api/v1/namespaces/{site.namespace}/pods/{pod}/eviction -f -"

    # The evicted pod stays down, since its image is missing.
    image = site.get("pod kuorum-0")["spec"]["containers"][0]["image"]
    patch = {"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}}}
    site.sh(f"kubectl patch statefulset kuorum --field-manager=helm -p '{json.dumps(patch)}'")
    site.sh("kubectl set image statefulset/kuorum kuorum=localhost/missing:1 --field-manager=helm")
    site.until("one eviction is allowed", lambda: site.get("pdb kuorum")["status"]["disruptionsAllowed"] == 1)
    site.sh(evict("kuorum-0"))
    site.fails(evict("kuorum-1"), "disruption budget")
    site.until("kuorum-0 is not ready", lambda: site.ready_pods() == 2)
    for value in ["podLabels.a=b", "replicas=1"]:
        site.fails(f"{UPGRADE} --set {value}", "kuorum-0 is not ready")
    advice = site.until("status reports it", lambda: site.problem("member-unreachable", "kuorum-1"))["advice"]
    assert "localhost/missing" in site.sh(commands_in(advice)[0])

    site.sh(f"kubectl set image statefulset/kuorum kuorum={image} --field-manager=helm; kubectl delete pod kuorum-0")
    for pod in ["kuorum-1", "kuorum-2"]:
        site.heals()
        site.until("the eviction is allowed", lambda: site.attempt(evict(pod)).returncode == 0)  # noqa: B023
        site.until("the pod is down", lambda: site.ready_pods() == 2)
    site.heals()
    site.no_write_has_failed()


@scenario()
def upgrade_with_a_pod_that_is_not_ready(site: Site) -> None:
    """`upgradeUnready` stayed on for all later upgrades."""
    site.sh(f"{INSTALL}; {UPGRADE} --set upgradeUnready=true")
    image = site.get("pod kuorum-0")["spec"]["containers"][0]["image"]
    site.sh("kubectl set image pod/kuorum-0 kuorum=localhost/missing:1")
    site.until("kuorum-0 is not ready", lambda: site.ready_pods() == 2)
    site.fails(f"{UPGRADE} --set podLabels.a=b", "kuorum-0 is not ready", "--set upgradeUnready=3,")

    site.sh(f"{UPGRADE} --set podLabels.a=b,upgradeUnready=3 --no-hooks; kubectl delete pod kuorum-0")
    site.sh("kubectl rollout status statefulset/kuorum")
    site.heals()
    assert site.get("pod kuorum-0")["spec"]["containers"][0]["image"] == image
    site.sh("kubectl set image pod/kuorum-0 kuorum=localhost/missing:1")
    site.until("kuorum-0 is not ready again", lambda: site.ready_pods() == 2)
    site.fails(f"{UPGRADE} --set podLabels.a=c", "--set upgradeUnready=4,")


@scenario()
def restarted_pod(site: Site) -> None:
    """`status` blamed the firewall while DNS had the pod's former address. That needs DNS_CACHE=30."""
    site.sh(f"{INSTALL}; kubectl delete pod kuorum-1")
    site.heals()
    for _ in range(10):
        assert not site.problem("peer-blocked")


@scenario(Need.NODE)
def cut_off_pod(site: Site) -> None:
    """Fault 6: it stayed ready for 150 s."""
    site.sh(INSTALL)
    site.start_writer()
    address = site.get("pod kuorum-1")["status"]["podIP"]
    rules = [f"FORWARD {side} {address} -p tcp -m multiport --ports 2380 -j DROP" for side in ["-s", "-d"]]
    site.sh("; ".join(f"iptables -w -I {rule}" for rule in rules))
    started = time.monotonic()
    try:
        site.until("the pod is not ready", lambda: site.ready_pods() == 2)
        seconds = time.monotonic() - started
        site.facts.append(f"not ready after {seconds:.0f} s")
        assert seconds > 55, "a short loss of the quorum would let Kubernetes 1.37 replace all pods"
        # A probe that timed out would say so instead.
        events = site.sh("kubectl get events --field-selector involvedObject.name=kuorum-1")
        assert re.search("Readiness probe failed.*503", events), events
        assert "etcdserver: no leader" in site.sh(f"curl --silent http://{address}:2381/readyz")
    finally:
        site.sh("; ".join(f"iptables -w -D {rule}" for rule in rules))
    site.heals()
    site.has_all_writes()


@scenario()
def larger_volumes(site: Site) -> None:
    site.sh(INSTALL)
    pods = site.uids("pods")
    site.fails(f"{UPGRADE} --set nameOverride=other", "nameOverride cannot change")
    site.fails(f"{UPGRADE} --set tls.secret=tls", "cannot change")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    site.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "single"}, "spec": claim})
    site.fails(f"{UPGRADE} --set backup.claim=single", "ReadWriteMany")
    refusal = site.fails(f"{UPGRADE} --set storage.size=9Gi", "--cascade=orphan")
    site.follow_refusal(refusal)
    site.sh(f"{UPGRADE} --set storage.size=9Gi")

    site.fails("helm rollback kuorum 1")
    # Helm's versions differ in the values that they reuse after a failed rollback.
    site.fails(f"{UPGRADE} --set storage.size=8Gi", "can't shrink", "--set storage.size=9Gi")
    site.sh(f"{UPGRADE} --set storage.size=9Gi")
    site.guide("Change the size of the volumes", 0, {"REVISION": "1"})
    assert site.uids("pods") == pods


@scenario()
def without_hooks(site: Site) -> None:
    """As with Argo CD, and as a user that the image does not know."""
    user = ",".join(f"podSecurityContext.{field}=1000700000" for field in ["runAsUser", "runAsGroup", "fsGroup"])
    site.start_s3_with_key()
    render = f"helm template kuorum kuorum-*.tgz --no-hooks --set '{user},backup.to={BACKUPS},{S3_KEY}'"
    site.sh(f"{render} | kubectl apply -f -")
    site.heals()
    site.start_writer()
    site.fails(f"{render} --set tls.secret=tls | kubectl apply --dry-run=server -f -", "StatefulSet")
    site.sh(f"{render} --set podLabels.a=b | kubectl apply -f -; kubectl rollout status statefulset/kuorum")
    site.no_write_has_failed()

    written = site.writes("ok")
    site.sh(f"kubectl exec kuorum-0 -- kuorum backup now; {render} | kubectl delete -f - --cascade=foreground")
    site.stop_writer()
    site.sh(f"kubectl delete pvc -l app.kubernetes.io/name=kuorum; {render} | kubectl apply -f -")
    site.until("the pods find their backups", lambda: "this cluster has backups" in json.dumps(site.status()))
    site.sh(f"{render} --set 'restore.from={BACKUPS}' | kubectl apply -f -; kubectl delete pods -l app.kubernetes.io/component=member")
    site.heals()
    assert set(written) <= site.keys()
