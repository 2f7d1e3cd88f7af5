# Rules for Prometheus that tell when somebody should look at a cluster. Change the bounds as you need them.
#
# They expect that /metrics of every member is scraped by a job with "kuorum" in its name, and so leave an etcd alone. Members are
# of one cluster if their targets differ only in the labels instance and pod. So give each cluster its own job, or a label such as
# cluster. If further labels differ between members, add them to the lists behind "without".
#
# kuorum_problem has the problems of `kuorum status` by code: 2 for a warning, 3 if critical. troubleshooting.md has a section for each.
groups:
  - name: kuorum
    rules:
      - alert: KuorumMemberDown
        expr: up{job=~".*kuorum.*"} == 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: KuorumNoLeader
        expr: etcd_server_has_leader{job=~".*kuorum.*"} == 0 or ignoring (code) kuorum_problem{code="no-leader"} > 1
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so it takes no writes"
      - alert: KuorumManyElections
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*kuorum.*"}[1h]) > 4
        annotations:
          summary: "The leader changes often: look at the disks and the network of the members"
      - alert: KuorumSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*kuorum.*"}[5m])) > 0.1 or ignoring (code) kuorum_problem{code="slow-disk"} > 1
        for: 10m
        annotations:
          summary: "Writes wait for the disk of {{ $labels.instance }}"
      - alert: KuorumStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*kuorum.*"} / (etcd_server_quota_backend_bytes > 0) > 0.8 or ignoring (code) kuorum_problem{code="quota"} > 1
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} will soon refuse writes: compact, defragment, or raise the quota"
      - alert: KuorumValuesDamaged
        expr: kuorum_disk_damaged_values > 0 or ignoring (code) kuorum_problem{code="data-corrupt"} > 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has damaged values that no member repairs: kuorum status names their keys"
      - alert: KuorumValuesRepaired
        # The scrub runs right after a start, before the counter was scraped at 0. The second part sees that.
        expr: increase(kuorum_disk_repaired_values_total[1h]) > 0 or (kuorum_disk_repaired_values_total > 0 and time() - process_start_time_seconds < 3600)
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged values: check its disk"
      - alert: KuorumBackupsFail
        expr: increase(kuorum_backup_failures_total[1h]) > 3
        annotations:
          summary: "Backups of {{ $labels.instance }} fail: kuorum backup list tells why"
      - alert: KuorumBackupOld
        # A store without changes needs no new one.
        expr: time() - max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="whole"}) > 172800 and max without (instance, pod) (etcd_debugging_mvcc_current_revision) > max without (instance, pod, state) (kuorum_backup_revision{state="whole"}) or max without (instance, pod, code) (kuorum_problem{code="backup-old"}) > 1
        for: 15m
        annotations:
          summary: "The newest backup is older than two days"
      - alert: KuorumBackupRecipients
        expr: kuorum_problem{code="backup-recipients"} > 0
        for: 5m
        annotations:
          summary: "A member writes backups in plaintext, or for other keys"
      - alert: KuorumBackupsUnverified
        expr: max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="whole"}) - max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="verified"}) > 172800
        for: 6h
        annotations:
          summary: "Two days of backups are not verified: the members' logs tell why"
      - alert: KuorumAuditLinesLost
        expr: increase(kuorum_audit_lines_lost_total[1h]) > 0
        annotations:
          summary: "The audit log of {{ $labels.instance }} has lost lines: check its disk"
      - alert: KuorumBackupTargetLost
        expr: kuorum_backup_target_lost == 1 or ignoring (code) kuorum_problem{code="backup-lost"} > 1
        annotations:
          summary: "The backup target of {{ $labels.instance }} has lost its backups: see that it is mounted, and run kuorum backup list"
      - alert: KuorumEarlierHistory
        expr: max without (instance, pod) (kuorum_problem{code="earlier-history"}) > 1
        annotations:
          summary: "The cluster was founded anew, and lacks the data in its own earlier backups: kuorum status tells how to restore them"
      - alert: KuorumBackupGap
        # A gap is often found right after a restart, before the counter was scraped at 0. The second part sees that.
        expr: increase(kuorum_backup_gaps_total[1h]) > 0 or (kuorum_backup_gaps_total > 0 and time() - process_start_time_seconds < 3600)
        annotations:
          summary: "Some revisions can't be restored from the backups of {{ $labels.instance }}: kuorum backup list tells which"
      - alert: KuorumPluginFails
        expr: plugin_quarantined == 1
        for: 5m
        annotations:
          summary: "Plugin {{ $labels.plugin }} keeps failing on {{ $labels.instance }}: kuorum plugin inspect tells why"
      - alert: KuorumPolicyFails
        # Every member exports the failures of all.
        expr: max without (instance, pod) (plugin_failing) == 1
        annotations:
          summary: "Plugin {{ $labels.plugin }} fails ({{ $labels.kind }}): {{ $labels.error }}"
      - alert: KuorumNoQuorum
        # One member that is cut off sees no quorum either.
        expr: min without (instance, pod) (kuorum_problem{code="no-quorum"}) > 1
        for: 1m
        annotations:
          summary: "No member reaches a quorum: kuorum status tells what to do"
      - alert: KuorumStalled
        expr: max without (instance, pod) (kuorum_problem{code="stalled"}) > 1
        for: 30s
        annotations:
          summary: "No write commits: kuorum status tells why"
      - alert: KuorumNoSpace
        expr: max without (instance, pod) (kuorum_problem{code="alarm-nospace"}) > 1
        annotations:
          summary: "The alarm NOSPACE refuses puts: kuorum status prints the commands that clear it"
      - alert: KuorumCorrupt
        expr: max without (instance, pod) (kuorum_problem{code="alarm-corrupt"}) > 1
        annotations:
          summary: "The alarm CORRUPT refuses writes, since the members' data differ: see kuorum status"
      - alert: KuorumSplitBrain
        expr: max without (instance, pod) (kuorum_problem{code="split-brain"}) > 1
        annotations:
          summary: "Members have different histories: keep the data of all, and see kuorum status"
      - alert: KuorumDiverged
        expr: max without (instance, pod) (kuorum_problem{code="diverged"}) > 1
        annotations:
          summary: "The members' revisions differ: keep the data of all, and see kuorum status"
      - alert: KuorumDataSetAside
        expr: max without (instance, pod) (kuorum_problem{code="set-aside"}) > 1
        annotations:
          summary: "A member has set aside data that the cluster may lack: kuorum status names it"
      - alert: KuorumAlarm
        expr: max without (instance, pod) (kuorum_problem{code="alarm"}) > 1
        annotations:
          summary: "An alarm of an unknown type fails the health checks: see kuorum status"
      - alert: KuorumDiskFull
        expr: kuorum_problem{code="disk-full"} > 1
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of disk space"
      - alert: KuorumDiskHung
        expr: kuorum_problem{code="disk-hung"} > 1
        for: 30s
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
      - alert: KuorumMemberUnreachable
        expr: max without (instance, pod) (kuorum_problem{code="member-unreachable"}) > 1
        for: 3m
        annotations:
          summary: "A member does not answer its peers: kuorum status names it"
      - alert: KuorumMemberWaits
        expr: max without (instance, pod) (kuorum_problem{code="member-waiting"}) > 1
        for: 3m
        annotations:
          summary: "A member runs, but waits: kuorum status tells why"
      - alert: KuorumTwoVoters
        expr: max without (instance, pod) (kuorum_problem{code="two-voters"}) > 1
        for: 15m
        annotations:
          summary: "The cluster has two voters, and stops if either fails"
      - alert: KuorumMemberStalled
        expr: max without (instance, pod) (kuorum_problem{code="member-stalled"}) > 1
        for: 2m
        annotations:
          summary: "A member runs, but does not serve: kuorum status names it"
      - alert: KuorumMemberLags
        expr: kuorum_problem{code="lag"} > 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} is over 5,000 entries behind"
      - alert: KuorumMemberRunsEtcd
        expr: max without (instance, pod) (kuorum_problem{code="runs-etcd"}) > 1
        for: 1m
        annotations:
          summary: "A member still runs etcd: kuorum status names it"
      - alert: KuorumQuotaWarning
        expr: max without (instance, pod) (kuorum_problem{code="quota-warning"}) > 1
        for: 5m
        annotations:
          summary: "The quota plugin warns: kuorum quota show tells why"
      - alert: KuorumWatchLag
        expr: kuorum_problem{code="watch-lag"} > 1
        for: 2m
        annotations:
          summary: "Watchers of {{ $labels.instance }} lag: kuorum top tells whose they are"
      - alert: KuorumCertificateExpires
        expr: kuorum_problem{code="certificate-ending"} > 1
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 30 days"
      - alert: KuorumCertificateExpired
        expr: kuorum_problem{code="certificate-expired"} > 1
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired, and new connections fail"
      - alert: KuorumNoNewBackup
        expr: kuorum_problem{code="backup-failed"} > 1
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} takes no new backup: kuorum status tells why"
      - alert: KuorumPolicyNotInForce
        expr: kuorum_problem{code="plugin"} > 1
        for: 10m
        annotations:
          summary: "An enforced plugin does not work on {{ $labels.instance }}: kuorum status names it"
      - alert: KuorumDiskFills
        expr: predict_linear(kuorum_disk_free_bytes[1h], 14400) < 0
        for: 30m
        annotations:
          summary: "At this rate the disk of {{ $labels.instance }} is full within four hours"
