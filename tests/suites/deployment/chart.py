#!/usr/bin/env python3
"""Renders what pods.py can't run: the chart as a dependency, for other platforms, and with values that it refuses."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from packages import WORKSPACE
from pods_site import Object

CHART = WORKSPACE / "node/packaging/chart"
KINDS = {
    "v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Service", "ServiceAccount"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job"],
    "policy/v1": ["PodDisruptionBudget"],
}
# Python has no YAML parser, so a chart with this template converts the manifests.
TO_JSON = """
{{- $objects := list }}
{{- range regexSplit "(?m)^---$" .Values.text -1 }}{{ $objects = append $objects (fromYaml .) }}{{ end }}
{{- dict "objects" (compact $objects) | toJson }}
"""


class Refused(Exception):
    pass


class ApiServer(BaseHTTPRequestHandler):
    """Answers discovery and the chart's lookups, from `objects`."""

    objects: tuple[Object, ...] = ()

    def do_GET(self) -> None:
        found = self.find(self.path.partition("?")[0])
        body = json.dumps(found or {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404})
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(body.encode())

    def find(self, path: str) -> Object | None:
        groups = [{"name": name.split("/")[0], "versions": [{"groupVersion": name, "version": "v1"}]} for name in KINDS if "/" in name]
        pages: dict[str, Object] = {"/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}}
        pages |= {"/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
        for version, kinds in KINDS.items():
            root = f"/apis/{version}" if "/" in version else "/api/v1"
            resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get", "list"]} for kind in kinds]
            pages[root] = {"groupVersion": version, "resources": resources}
            for kind in kinds:
                url = f"{root}/namespaces/default/{kind.lower()}s"
                items: list[Object] = [item | {"apiVersion": version} for item in self.objects if item["kind"] == kind]
                pages[url] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
                pages |= {f"{url}/{item['metadata']['name']}": item for item in items}
        return pages.get(path)

    def log_message(self, *_: object) -> None:
        pass


def stateful_sets(objects: list[Object]) -> list[Object]:
    return [found for found in objects if found["kind"] == "StatefulSet"]


class ChartTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.converter = self.make_chart("converter")
        (self.converter / "templates/objects.yaml").write_text(TO_JSON)

    def helm(self, *arguments: str | Path) -> str:
        """Helm gets no kubeconfig of the user's."""
        env = {"PATH": os.environ["PATH"], "HOME": str(self.home)}
        done = subprocess.run(["helm", *arguments], env=env, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Refused(done.stderr)
        return done.stdout

    def make_chart(self, name: str, *dependencies: Object) -> Path:
        chart = self.home / name
        (chart / "templates").mkdir(parents=True)
        needs = [{"name": "kuorum", "version": "0.0.0", **dependency} for dependency in dependencies]
        (chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": name, "version": "1.0.0", "dependencies": needs}))
        if dependencies:
            shutil.copytree(CHART, chart / "charts/kuorum")
        return chart

    def render(self, values: Object, *flags: str, chart: Path = CHART) -> list[Object]:
        given, rendered = self.home / "values.json", self.home / "rendered.yaml"
        given.write_text(json.dumps(values))
        rendered.write_text(self.helm("template", "shop", chart, "--values", given, *flags))
        converted = self.helm("template", self.converter, f"--set-file=text={rendered}")
        return list(json.loads(converted[converted.index("{") :])["objects"])

    def pod(self, values: Object, chart: Path = CHART) -> Object:
        (found,) = stateful_sets(self.render(values, chart=chart))
        return dict(found["spec"]["template"])

    def install(self, values: Object, chart: Path = CHART) -> list[Object]:
        """The StatefulSets of a release, as Helm leaves them."""
        sets = stateful_sets(self.render(values, chart=chart))
        for found in sets:
            found["metadata"]["labels"]["app.kubernetes.io/managed-by"] = "Helm"
            found["metadata"]["annotations"] |= {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": "default"}
        return sets

    def upgrade(self, existing: list[Object], values: Object, chart: Path = CHART) -> list[Object]:
        with ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (ApiServer,), {"objects": existing})) as server:
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            flags = ["--is-upgrade", "--dry-run=server", "--disable-openapi-validation"]
            try:
                return self.render(values, *flags, f"--kube-apiserver=http://127.0.0.1:{server.server_port}", chart=chart)
            finally:
                server.shutdown()

    def test_a_priority_and_a_tail_interval_become_flags(self) -> None:
        for priority in (1_000_000, "shop-kuorum-1=10,shop-kuorum-2=5"):
            (container,) = self.pod({"leaderPriority": priority, "backup": {"tailInterval": "2s"}})["spec"]["containers"]
            self.assertLessEqual({f"--leader-priority={priority}", "--backup-tail-interval=2s"}, set(container["args"]))

    def test_values_that_no_member_can_judge_are_refused(self) -> None:
        standby = {"standby": True, "replicas": 1, "peers": "a=http://a.example:2380"}
        self.pod(standby | {"extraArgs": ["--force-new-cluster", "--notify-clients"]})
        cases: list[tuple[Object, str]] = [
            (standby | {"peers": ""}, "name the voters"),
            (standby | {"replicas": 3}, "replicas=1"),
            ({"peers": "a"}, "peers"),
            ({"replicas": 2}, "replicas"),
            ({"replica": 5}, "replica"),
            ({"leaderPriority": -1}, "leaderPriority"),
            ({"backup": {"to": "bucket/prod"}}, "to"),
            ({"extraArgs": ["--backup-to=s3://b/p"]}, "use the value backup.to"),
            ({"extraArgs": ["--initial-policies=/a"], "policiesConfigMap": "policies"}, "would override"),
            ({"extraArgs": ["--leader-priority=1"], "leaderPriority": 2}, "would override"),
        ]
        for values, words in cases:
            self.assertRaisesRegex(Refused, words, self.render, values)

    def test_no_value_for_pods_changes_what_kubernetes_keeps_immutable(self) -> None:
        peer = "shop-kuorum-{0}=http://shop-kuorum-{0}.shop-kuorum-members.default.svc.cluster.local:2380"
        claim = {
            "metadata": {"name": "data", "annotations": {"kuorum/initial-cluster": ",".join(map(peer.format, range(3)))}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Gi"}}},
        }
        labels = {"app.kubernetes.io/name": "kuorum", "app.kubernetes.io/instance": "shop", "app.kubernetes.io/component": "member"}
        released = {
            "serviceName": "shop-kuorum-members",
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": labels},
            "volumeClaimTemplates": [claim],
        }
        values = {"replicas": 5, "podLabels": {"team": "a"}, "podAnnotations": {"b": "c"}, "terminationGracePeriodSeconds": 200}
        parent = self.make_chart("parent", {"alias": "store"})
        for found in self.install({}) + self.install(values) + self.install({"store": values}, parent):
            self.assertEqual(found["metadata"]["name"], "shop-kuorum")
            self.assertEqual({key: value for key, value in found["spec"].items() if key not in ["replicas", "template"]}, released)

    def test_the_grace_period_is_a_value_with_a_default_of_minutes(self) -> None:
        key = "terminationGracePeriodSeconds"
        self.assertEqual([self.pod(values)["spec"][key] for values in [{}, {key: 2_000_000}]], [600, 2_000_000])
        self.assertRaisesRegex(Refused, key, self.pod, {key: 30})

    def test_values_that_are_reused_from_an_older_chart_get_the_defaults(self) -> None:
        added = ["enabled", "nameOverride", "terminationGracePeriodSeconds", "podLabels", "extraEnv", "extraEnvFrom"]
        added += ["policiesConfigMap", "serviceAccountAnnotations"]
        self.assertEqual(self.pod(dict.fromkeys(added)), self.pod({}))

    def test_a_parent_enables_it_under_its_name_or_an_alias(self) -> None:
        for name, alias in [("kuorum", {}), ("store", {"alias": "store"})]:
            parent = self.make_chart(f"of-{name}", {"condition": f"{name}.enabled", **alias})
            self.assertEqual(self.pod({name: {"enabled": True}, "global": {"region": "eu"}}, parent), self.pod({}))
            self.assertEqual(self.render({name: {"enabled": False}}, chart=parent), [])
            self.helm("lint", "--strict", "--with-subcharts", parent)
        parent = self.make_chart("unconditional", {"alias": "store"})
        self.assertRaisesRegex(Refused, "condition: store.enabled", self.pod, {"store": {"enabled": False}}, parent)

    def test_two_clusters_of_one_release_share_no_name_and_no_pod(self) -> None:
        parent = self.make_chart("parent", {}, {"alias": "events", "condition": "events.enabled"})
        values = {"events": {"nameOverride": "events"}}
        objects = self.render(values, chart=parent)
        self.assertEqual(len({(found["kind"], found["metadata"]["name"]) for found in objects}), len(objects))
        selectors = [found["spec"]["selector"]["matchLabels"] for found in stateful_sets(objects)]
        self.assertCountEqual([labels["app.kubernetes.io/instance"] for labels in selectors], ["shop", "shop-events"])
        first = self.install({"events": {"enabled": False}}, parent)
        self.upgrade(first, values, parent)
        self.assertRaisesRegex(Refused, "would replace shop-kuorum", self.upgrade, first, {"nameOverride": "other"})

    def test_a_dependency_that_is_enabled_again_founds_no_cluster_in_place_of_a_lost_one(self) -> None:
        formed = {"kind": "ConfigMap", "metadata": {"name": "shop-kuorum-formed"}}
        self.assertRaisesRegex(Refused, "has run before", self.upgrade, [formed], {}, self.make_chart("parent", {}))

    def test_members_get_labels_annotations_and_variables(self) -> None:
        variables = [{"name": "AWS_REGION", "value": "eu-west-1"}, {"name": "ETCD_LOG_LEVEL", "valueFrom": {"fieldRef": {"fieldPath": "a"}}}]
        source = {"secretRef": {"name": "aws-key"}}
        pod = self.pod({"podLabels": {"a/use": "true"}, "podAnnotations": {"b": "1"}, "extraEnv": variables, "extraEnvFrom": [source]})
        self.assertEqual(pod["metadata"], {"labels": self.pod({})["metadata"]["labels"] | {"a/use": "true"}, "annotations": {"b": "1"}})
        (container,) = pod["spec"]["containers"]
        self.assertEqual((container["env"][-2:], container["envFrom"][0]), (variables, source))

    def test_a_user_in_the_variables_stays(self) -> None:
        own = {"name": "KUORUM_USER", "value": "ann:secret"}
        (container,) = self.pod({"auth": {"rootSecret": "root"}, "extraEnv": [own]})["spec"]["containers"]
        self.assertEqual([variable for variable in container["env"] if variable["name"] == "KUORUM_USER"], [own])

    def test_labels_and_variables_that_break_the_cluster_are_refused(self) -> None:
        for label in [*self.pod({})["metadata"]["labels"], "controller-revision-hash"]:
            self.assertRaisesRegex(Refused, f"finds its pods by {label}", self.pod, {"podLabels": {label: "a"}})
        for name, reason in [
            ("POD_NAME", "override"),
            ("ETCDCTL_CERT", "override"),
            ("ETCD_INITIAL_CLUSTER_STATE", "override"),
            ("ETCD_RESTORE_FROM", "use the value restore"),
            ("ETCD_FORCE_NEW_CLUSTER", "of its own"),
        ]:
            values = {"tls": {"secret": "tls"}, "extraEnv": [{"name": name, "value": "a"}]}
            self.assertRaisesRegex(Refused, f"extraEnv: .*{reason}", self.pod, values)
        self.assertRaisesRegex(Refused, "extraArgs: --name=a would override", self.pod, {"extraArgs": ["--name=a"]})

    def test_a_job_waits_for_a_restore_as_long_as_the_pods_may_take(self) -> None:
        values = {"restore": {"from": "builtin:backup-s3", "activate": ["backup-s3"]}, "policiesConfigMap": "policies"}
        probe = self.pod(values)["spec"]["containers"][0]["startupProbe"]
        (job,) = [found for found in self.render(values) if found["metadata"]["name"] == "shop-kuorum-resume0"]
        # Kubernetes doubles the pause between attempts from ten seconds to six minutes.
        seconds = sum(min(10 << attempt, 360) for attempt in range(job["spec"]["backoffLimit"]))
        self.assertGreater(seconds, probe["periodSeconds"] * probe["failureThreshold"])

    def test_a_restore_from_a_plugin_has_its_settings_and_says_whether_backups_go_on(self) -> None:
        source = {"from": "builtin:backup-azure", "settings": "/etc/kuorum/policies/second.toml"}

        def hooks(restore: Object) -> list[list[str]]:
            objects = self.render({"restore": restore, "policiesConfigMap": "policies", "backup": {"credentialsSecret": "key"}})
            (variables,) = [found["data"] for found in objects if found["metadata"]["name"] == "shop-kuorum-restore"]
            self.assertEqual({key: variables[f"ETCD_RESTORE_{key.upper()}"] for key in source}, source)
            self.assertNotIn("ETCD_RESTORE_ACTIVATE", variables)
            jobs = [found for found in objects if "post-install" in found["metadata"].get("annotations", {}).get("helm.sh/hook", "")]
            jobs.sort(key=lambda job: job["metadata"]["annotations"]["helm.sh/hook-weight"])
            return [job["spec"]["template"]["spec"]["containers"][0]["args"] for job in jobs]

        self.assertEqual(hooks(source | {"activate": ["backup-s3"]}), [["plugin", "activate", "backup-s3"], ["backup", "now"]])
        self.assertEqual([hooks(source | {"activate": none}) for none in [[], [""]]], [[], []])
        self.assertRaisesRegex(Refused, "had when it was backed up, as in restore.activate={NAME}.*is lost.*plugin apply", hooks, source)
        first_place = {"restore": {"from": "builtin:backup-azure"}, "policiesConfigMap": "policies"}
        self.assertRaisesRegex(Refused, "restore.activate={backup-azure}", self.pod, first_place)
        self.assertRaisesRegex(Refused, "from", self.pod, {"restore": {"from": "builtin:backup-retention"}})

    def test_workload_identity_needs_only_the_annotation(self) -> None:
        values = {"serviceAccountAnnotations": {"azure.workload.identity/client-id": "1234"}}
        objects = self.render(values)
        (account,) = [found["metadata"] for found in objects if found["kind"] == "ServiceAccount"]
        pod = stateful_sets(objects)[0]["spec"]["template"]
        self.assertEqual((account["annotations"], account["name"]), (values["serviceAccountAnnotations"], pod["spec"]["serviceAccountName"]))
        self.assertEqual(pod["metadata"]["labels"]["azure.workload.identity/use"], "true")
        self.assertRaisesRegex(Refused, "annotate the one", self.pod, values | {"serviceAccountName": "own"})

    def test_jobs_take_no_share_of_a_member_and_give_up_on_a_refused_login(self) -> None:
        resources = {"requests": {"cpu": "1", "memory": "2Gi"}, "limits": {"memory": "2Gi"}}
        values = {"resources": resources, "backup": {"to": "s3://b/p"}, "restore": {"from": "s3://b/p"}, "auth": {"rootSecret": "root"}}
        self.assertEqual(self.pod(values)["spec"]["containers"][0]["resources"], resources)
        objects = self.upgrade([], values | {"extraArgs": ["--log-level=warn"]})
        jobs = {found["metadata"]["name"]: found["spec"] for found in objects if found["kind"] == "Job"}
        self.assertEqual(len(jobs), 3)
        for job in jobs.values():
            self.assertEqual(job["template"]["spec"]["containers"][0]["resources"]["limits"], {"cpu": "250m", "memory": "128Mi"})
            self.assertEqual(job["podFailurePolicy"]["rules"][0]["onExitCodes"]["values"], [3])
        self.assertRegex(json.dumps(jobs["shop-kuorum-backup"]), "LOGIN_ADVICE.*A restore brings back the users.*the Secret root")

    def test_unbound_claims_of_another_class_or_size_are_refused_without_a_statefulset(self) -> None:
        def claim(number: int, *, names_class: bool = True, **spec: str) -> Object:
            metadata: Object = {"name": f"data-shop-kuorum-{number}", "annotations": {"kuorum/initial-cluster": "a"}}
            metadata["managedFields"] = [{"fieldsV1": {"f:spec": {"f:storageClassName": {}} if names_class else {}}}]
            wanted = {"storageClassName": "fast", "resources": {"requests": {"storage": "8Gi"}}}
            return {"kind": "PersistentVolumeClaim", "metadata": metadata, "spec": wanted | spec}

        claims = [claim(0, volumeName="has-data"), claim(1), claim(3)]
        for storage in [{"className": "other"}, {}, {"className": "fast", "size": "9Gi"}]:
            command = "(?m)kubectl delete -n default pvc/data-shop-kuorum-1$"
            self.assertRaisesRegex(Refused, command, self.upgrade, claims, {"storage": storage})
        self.upgrade(claims, {"storage": {"className": "fast", "size": "8192Mi"}})
        self.upgrade([claim(1, names_class=False)], {})

    def test_a_size_that_a_rollback_has_brought_back_is_refused_with_the_present_one(self) -> None:
        claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "data-shop-kuorum-0"}, "spec": {"volumeName": "a"}}
        existing = [*self.install({"storage": {"size": "10Gi"}}), claim]
        self.assertRaisesRegex(Refused, "--set storage.size=10Gi", self.upgrade, existing, {})
        self.assertRaisesRegex(Refused, "enlarge each claim", self.upgrade, existing, {"storage": {"size": "1Ti"}})

    def test_a_pod_that_is_not_ready_is_passed_over_in_one_upgrade_only(self) -> None:
        def upgrade(before: object, after: object) -> None:
            (found,) = self.install({"upgradeUnready": before})
            self.upgrade([found | {"status": {"readyReplicas": 2}}], {"upgradeUnready": after, "podLabels": {"a": "b"}})

        # `helm template` renders the revision 1.
        for values in [(False, True), (True, 1)]:
            upgrade(*values)
        for refused in [(False, False), (True, True), (7, 7)]:
            self.assertRaisesRegex(Refused, "not ready.*--set upgradeUnready=1,", upgrade, *refused)

    def test_a_restore_onto_the_claims_of_an_uninstalled_release_names_them(self) -> None:
        formed = {"kind": "ConfigMap", "metadata": {"name": "shop-kuorum-formed"}}
        claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "data-shop-kuorum-0"}, "spec": {"volumeName": "a"}}
        values = {"restore": {"from": "s3://b/p"}}
        self.assertRaisesRegex(Refused, "data of an earlier cluster.*Rehearse a restore", self.upgrade, [formed, claim], values)
        self.assertRaisesRegex(Refused, "set the value back", self.upgrade, [formed, claim, *self.install({})], values)

    def test_openshift_chooses_the_ids_of_members_and_jobs(self) -> None:
        ids = dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"])
        values = {"podSecurityContext": ids, "backup": {"claim": "backups"}}
        # Helm drops nulls in a parent's own values.yaml.
        parent = self.make_chart("parent", {})
        (parent / "values.yaml").write_text(json.dumps({"kuorum": {"platformAssignsIds": True, "backup": values["backup"]}}))
        objects = self.render(values) + self.render({}, chart=parent)
        contexts = [found["spec"]["template"]["spec"]["securityContext"] for found in objects if "template" in found.get("spec", {})]
        self.assertEqual([[context.get(key) for key in [*ids, "runAsNonRoot"]] for context in contexts], [[None, None, None, True]] * 4)


if __name__ == "__main__":
    if not shutil.which("helm"):
        sys.exit("helm is missing: run make setup")
    unittest.main()
