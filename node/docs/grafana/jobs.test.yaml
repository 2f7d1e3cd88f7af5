# Tests of how alerts.yaml distinguishes Kuorum from other programs, and of what pages: `make alerts`.
# kuorum_problem stands for the metrics that only Kuorum has, and go_info for those that only etcd has.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a cluster that is down pages under any job name, and other programs do not
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="etcd", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kuorum", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="kuorum", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kuorum-etcd", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="kuorum-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="store", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="store", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="etcd", cluster="real", instance="m0"}', values: 1x2 0x9}
      - {series: 'go_info{job="etcd", cluster="real", instance="m0"}', values: 1x2 stale}
      - {series: 'up{job="kuorum-etcd", cluster="real", instance="m0"}', values: 1x2 0x9}
      - {series: 'go_info{job="kuorum-etcd", cluster="real", instance="m0"}', values: 1x2 stale}
      - {series: 'up{job="node", instance="m0"}', values: 1x2 0x9}
      - {series: 'up{job="store", app="web", instance="w0"}', values: 0x12}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: []
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="kube-etcd"}', value: 1}
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="etcd"}', value: 1}
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kuorum", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="kuorum"}', value: 1}
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kuorum-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="kuorum-etcd"}', value: 1}
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="store", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="store"}', value: 1}
  - name: one member that is down does not page, and the alerts last for days
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x2 0x3000}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kube-etcd", instance="m1"}', values: 1x20 0x2982}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m1", code="lag"}', values: 0x20 stale}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 50h
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m1"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="kube-etcd"}', value: 1}
  - name: pods come back at new addresses, and never answer
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x2 stale}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kube-etcd", instance="new"}', values: _x10 0x20}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="new"}', value: 1}
          - {labels: '{alertname="KuorumAllMembersDown", severity="critical", job="kube-etcd"}', value: 1}
  - name: a member that is removed from the targets is forgotten
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x2 0x5 stale}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kube-etcd", instance="m1"}', values: 1x20}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m1", code="lag"}', values: 0x20}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: []
  - name: a target that has gone back to etcd is left alone
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x9 0x9}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'go_info{job="kube-etcd", instance="m0"}', values: _x3 1x6 stale}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples: []
  - name: beside etcd in one cluster, only a target that has answered as Kuorum counts
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd", instance="m0"}', values: 1x2 0x9}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x2 stale}
      - {series: 'up{job="kube-etcd", instance="m1"}', values: 1x12}
      - {series: 'up{job="kube-etcd", instance="new"}', values: 0x12}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KuorumMemberDown", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
  - name: the rules on etcd's metrics fire only for Kuorum
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kube-etcd", instance="m0"}', values: 0x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="kube-etcd", instance="m0"}', values: 0+1x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kube-etcd", instance="m0"}', values: 96x20}
      - {series: 'etcd_server_quota_backend_bytes{job="kube-etcd", instance="m0"}', values: 100x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", instance="m0", le="0.512"}', values: 0+10x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", instance="m0", le="+Inf"}', values: 0+10x20}
      - {series: 'kuorum_problem{job="kube-etcd", instance="m0", code="lag"}', values: 0x20}
      - {series: 'etcd_server_has_leader{job="kube-etcd", instance="m1"}', values: 0x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="kube-etcd", instance="m1"}', values: 0+1x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kube-etcd", instance="m1"}', values: 96x20}
      - {series: 'etcd_server_quota_backend_bytes{job="kube-etcd", instance="m1"}', values: 100x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", instance="m1", le="0.512"}', values: 0+10x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", instance="m1", le="+Inf"}', values: 0+10x20}
      - {series: 'go_info{job="kube-etcd", instance="m1"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="kuorum-etcd", instance="m1"}', values: 0x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="kuorum-etcd", instance="m1"}', values: 0+1x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kuorum-etcd", instance="m1"}', values: 96x20}
      - {series: 'etcd_server_quota_backend_bytes{job="kuorum-etcd", instance="m1"}', values: 100x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum-etcd", instance="m1", le="0.512"}', values: 0+10x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum-etcd", instance="m1", le="+Inf"}', values: 0+10x20}
      - {series: 'go_info{job="kuorum-etcd", instance="m1"}', values: 1x20}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KuorumNoLeader", severity="critical", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumManyElections", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumSlowDisk", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumStoreNearlyFull", severity="warning", job="kube-etcd", instance="m0"}', value: 1}
          - {labels: '{alertname="KuorumStoreNearlyFull", severity="critical", job="kube-etcd", instance="m0"}', value: 1}
  - name: a problem that may be either pages only if it is critical
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{job="a", code="plugin"}', values: 2x20}
      - {series: 'kuorum_problem{job="a", code="set-aside"}', values: 2x20}
      - {series: 'kuorum_problem{job="b", code="plugin"}', values: 3x20}
      - {series: 'kuorum_problem{job="b", code="set-aside"}', values: 3x20}
      - {series: 'kuorum_problem{job="a", code="no-fsync"}', values: 2x20}
    promql_expr_test:
      - expr: 'group without (alertstate) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KuorumPolicyNotInForce", severity="critical", job="b", code="plugin"}', value: 1}
          - {labels: '{alertname="KuorumDataSetAside", severity="critical", job="b", code="set-aside"}', value: 1}
