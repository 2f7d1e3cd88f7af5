# Rules for Prometheus that fire when somebody should look at a cluster. Change the bounds as you need them.
#
# They expect that /metrics of every member is scraped, by a job of any name, and they leave an etcd alone. Members are of one
# cluster if their targets differ only in the labels instance and pod. So give each cluster its own job, or a label such as cluster.
# If further labels differ between members, add them to the lists that have instance and pod.
#
# A critical alert should page: requests fail, or data is at stake. runbook_url is a path in Kuorum's source tree.
#
# kuorum_problem has the problems of `kuorum status` by code: 2 for a warning, 3 if critical. troubleshooting.md has a section for each.
groups:
  - name: kuorum
    rules:
      # The targets that answer as Kuorum. If a site keeps only etcd's metrics, the job's name must show it. Only etcd has go_info.
      - record: kuorum:serving
        expr: |
          group by (job, cluster, instance) (kuorum_problem)
          or group by (job, cluster, instance) ({__name__=~"etcd_.+", job=~".*kuorum.*"}) unless on (job, cluster, instance) go_info
      # 1 for a member, also while it is down, and 0 for another program among members. The first line that has a target decides.
      # Each evaluation renews the result, so only a Prometheus that is itself down for a day forgets a member.
      - record: kuorum:target
        expr: |
          # It answers as Kuorum.
          up * 0 + 1 and on (job, cluster, instance) kuorum:serving
          # It answers as something else, such as etcd before or after a takeover.
          or up{job=~".*kuorum.*"} * 0 and on (job, cluster, instance) go_info
          or (up{job!~".*kuorum.*"} == 1) * 0 and ignoring (instance, pod) last_over_time(kuorum:target[1d])
          # It has answered before.
          or last_over_time(kuorum:target[1d]) and up
          # It has never answered, like a pod at a new address. Its job's name decides, or the other targets of its cluster do.
          or up{job=~".*kuorum.*"} * 0 + 1
          or up * 0 + 1 and ignoring (instance, pod) last_over_time(kuorum:target[1d]) == 1
            unless ignoring (instance, pod) (up == 1 unless on (job, cluster, instance) kuorum:serving)
      - alert: KuorumMemberDown
        expr: up == 0 and kuorum:target == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook_url: node/docs/troubleshooting.md#member-unreachable
      - alert: KuorumAllMembersDown
        # No member is left to report the lost quorum.
        expr: max without (instance, pod) (up) == 0 and max without (instance, pod) (kuorum:target) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No member of the cluster answers"
          runbook_url: node/docs/troubleshooting.md#a-member-does-not-start-or-serve
      - alert: KuorumNoLeader
        expr: etcd_server_has_leader == 0 and on (job, cluster, instance) kuorum:serving or ignoring (code) kuorum_problem{code="no-leader"} > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so it takes no writes"
          runbook_url: node/docs/troubleshooting.md#no-leader
      - alert: KuorumManyElections
        expr: increase(etcd_server_leader_changes_seen_total[1h]) > 4 and on (job, cluster, instance) kuorum:serving
        labels:
          severity: warning
        annotations:
          summary: "The leader changes often: look at the disks and the network of the members"
          runbook_url: node/docs/troubleshooting.md#slow-requests-and-frequent-leader-elections
      - alert: KuorumSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1 and on (job, cluster, instance) kuorum:serving or ignoring (code) kuorum_problem{code="slow-disk"} > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Writes wait for the disk of {{ $labels.instance }}"
          runbook_url: node/docs/troubleshooting.md#slow-disk
      - alert: KuorumStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8 and on (job, cluster, instance) kuorum:serving or ignoring (code) kuorum_problem{code="quota"} > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} will soon refuse writes: compact, defragment, or raise the quota"
          runbook_url: node/docs/troubleshooting.md#quota
      - alert: KuorumStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.95 and on (job, cluster, instance) kuorum:serving
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is about to refuse writes: compact, defragment, or raise the quota"
          runbook_url: node/docs/troubleshooting.md#quota
      - alert: KuorumValuesDamaged
        expr: kuorum_disk_damaged_values > 0 or ignoring (code) kuorum_problem{code="data-corrupt"} > 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has corrupt values that no member repairs: kuorum status names their keys"
          runbook_url: node/docs/troubleshooting.md#data-corrupt
      - alert: KuorumValuesRepaired
        # The scrub runs right after a start, before the counter was scraped at 0. The second part sees that.
        expr: increase(kuorum_disk_repaired_values_total[1h]) > 0 or (kuorum_disk_repaired_values_total > 0 and time() - process_start_time_seconds < 3600)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has repaired corrupt values: check its disk"
          runbook_url: node/docs/disaster-recovery.md#repair-of-corrupt-values
      - alert: KuorumBackupsFail
        expr: increase(kuorum_backup_failures_total[1h]) > 3
        labels:
          severity: warning
        annotations:
          summary: "Backups of {{ $labels.instance }} fail: kuorum backup list says why"
          runbook_url: node/docs/backup-and-restore.md#troubleshoot-backups
      - alert: KuorumBackupsBehind
        # The value is the age. The second part adds the verdict of kuorum status, should the gauges be dropped.
        expr: max without (instance, pod) (kuorum_backup_unsaved_age_seconds > (kuorum_backup_unsaved_age_limit_seconds > 0)) or 0 * (max without (instance, pod, code) (kuorum_problem{code="backup-behind"}) > 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The backups are behind{{ if gt $value 0.0 }}: no backup has the writes of the last {{ $value | humanizeDuration }}{{ end }}"
          runbook_url: node/docs/troubleshooting.md#backup-behind
      - alert: KuorumBackupTail
        expr: kuorum_problem{code="backup-tail"} > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The backup target refuses or loses tail segments of {{ $labels.instance }}: kuorum status says why"
          runbook_url: node/docs/troubleshooting.md#backup-tail
      - alert: KuorumBackupOld
        # A store without changes needs no new one.
        expr: time() - max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="whole"}) > 172800 and max without (instance, pod) (etcd_debugging_mvcc_current_revision) > max without (instance, pod, state) (kuorum_backup_revision{state="whole"}) or max without (instance, pod, code) (kuorum_problem{code="backup-old"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The newest backup is older than two days"
          runbook_url: node/docs/troubleshooting.md#backup-old
      - alert: KuorumBackupRecipients
        expr: kuorum_problem{code="backup-recipients"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A member writes backups in plaintext, or for other keys"
          runbook_url: node/docs/troubleshooting.md#backup-recipients
      - alert: KuorumBackupChecksFail
        expr: kuorum_problem{code="backup-unverified"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A member can't check the newest backups"
          runbook_url: node/docs/troubleshooting.md#backup-unverified
      - alert: KuorumBackupsUnverified
        expr: max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="whole"}) - max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="verified"}) > 172800
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "Two days of backups are not verified: the members' logs say why"
          runbook_url: node/docs/backup-and-restore.md#verify-backups
      - alert: KuorumAuditLinesLost
        expr: increase(kuorum_audit_lines_lost_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The audit log of {{ $labels.instance }} has lost lines: check its disk"
          runbook_url: node/docs/audit-log.md#detect-lost-lines
      - alert: KuorumBackupTargetLost
        expr: kuorum_backup_target_lost == 1 or ignoring (code) kuorum_problem{code="backup-lost"} > 1
        labels:
          severity: warning
        annotations:
          summary: "The backup target of {{ $labels.instance }} has lost its backups: see that it is mounted, and run kuorum backup list"
          runbook_url: node/docs/troubleshooting.md#backup-lost
      - alert: KuorumBackupAhead
        expr: kuorum_problem{code="backup-ahead"} > 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} was forced, rolled back or restored from older backups, and is missing writes that the backups have: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#backup-ahead
      - alert: KuorumEarlierHistory
        expr: max without (instance, pod) (kuorum_problem{code="earlier-history"}) > 2
        labels:
          severity: critical
        annotations:
          summary: "The cluster was bootstrapped again, and does not have the data in its own earlier backups: kuorum status says how to restore them"
          runbook_url: node/docs/troubleshooting.md#earlier-history
      - alert: KuorumUnrelatedBackups
        expr: max without (instance, pod) (kuorum_problem{code="earlier-history"}) == 2
        labels:
          severity: warning
        annotations:
          summary: "The backup target has earlier backups whose writes the cluster may lack: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#earlier-history
      - alert: KuorumBackupDeletion
        expr: max without (instance, pod) (kuorum_problem{code="backup-deletion"}) > 1
        labels:
          severity: warning
        annotations:
          summary: "Many backups will be deleted within a day: kuorum status says how to stop that"
          runbook_url: node/docs/troubleshooting.md#backup-deletion
      - alert: KuorumBackupShared
        expr: max without (instance, pod) (kuorum_problem{code="backup-shared"}) > 1
        labels:
          severity: warning
        annotations:
          summary: "Two clusters write to one backup target: check that clients use only one of them"
          runbook_url: node/docs/troubleshooting.md#backup-shared
      - alert: KuorumStaleWatchers
        expr: max without (instance, pod) (kuorum_problem{code="stale-watchers"}) > 1
        labels:
          severity: warning
        annotations:
          summary: "The cluster was restored without --notify-clients: restart its clients"
          runbook_url: node/docs/troubleshooting.md#stale-watchers
      - alert: KuorumPluginOff
        expr: max without (instance, pod) (kuorum_problem{code="plugin-off"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A restore has switched a plugin off: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#plugin-off
      - alert: KuorumNoticesPaused
        expr: max without (instance, pod) (kuorum_problem{code="notices-paused"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A restore has paused the notices of a plugin: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#notices-paused
      - alert: KuorumBackupGap
        # A gap is often found right after a restart, before the counter was scraped at 0. The second part sees that.
        expr: increase(kuorum_backup_gaps_total[1h]) > 0 or (kuorum_backup_gaps_total > 0 and time() - process_start_time_seconds < 3600)
        labels:
          severity: info
        annotations:
          summary: "Some revisions can't be restored from the backups of {{ $labels.instance }}: kuorum backup list says which"
          runbook_url: node/docs/backup-and-restore.md#gaps
      - alert: KuorumPluginFails
        expr: plugin_quarantined == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Plugin {{ $labels.plugin }} keeps failing on {{ $labels.instance }}: kuorum plugin inspect says why"
          runbook_url: node/docs/plugins.md#monitor-a-plugin
      - alert: KuorumPolicyFails
        # Every member exports the failures of all.
        expr: max without (instance, pod) (plugin_failing) == 1
        labels:
          severity: warning
        annotations:
          summary: "Plugin {{ $labels.plugin }} fails ({{ $labels.kind }}): {{ $labels.error }}"
          runbook_url: node/docs/troubleshooting.md#plugin
      - alert: KuorumNoQuorum
        # One member that is cut off sees no quorum either.
        expr: min without (instance, pod) (kuorum_problem{code="no-quorum"}) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No member reaches a quorum: kuorum status says what to do"
          runbook_url: node/docs/troubleshooting.md#no-quorum
      - alert: KuorumStalled
        expr: max without (instance, pod) (kuorum_problem{code="stalled"}) > 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No write commits: kuorum status says why"
          runbook_url: node/docs/troubleshooting.md#stalled
      - alert: KuorumNoSpace
        expr: max without (instance, pod) (kuorum_problem{code="alarm-nospace"}) > 1
        labels:
          severity: critical
        annotations:
          summary: "The alarm NOSPACE refuses puts: kuorum status prints the commands that clear it"
          runbook_url: node/docs/troubleshooting.md#alarm-nospace
      - alert: KuorumCorrupt
        expr: max without (instance, pod) (kuorum_problem{code="alarm-corrupt"}) > 1
        labels:
          severity: critical
        annotations:
          summary: "The alarm CORRUPT refuses writes, since the members' data differ: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#alarm-corrupt
      - alert: KuorumSplitBrain
        expr: max without (instance, pod) (kuorum_problem{code="split-brain"}) > 1
        labels:
          severity: critical
        annotations:
          summary: "Members have different histories: keep the data of all, and see kuorum status"
          runbook_url: node/docs/troubleshooting.md#split-brain
      - alert: KuorumDiverged
        expr: max without (instance, pod) (kuorum_problem{code="diverged"}) > 1
        labels:
          severity: critical
        annotations:
          summary: "The members' revisions differ: keep the data of all, and see kuorum status"
          runbook_url: node/docs/troubleshooting.md#diverged
      - alert: KuorumDataSetAside
        expr: max without (instance, pod) (kuorum_problem{code="set-aside"}) > 1
        labels:
          severity: warning
        annotations:
          summary: "A member has set aside data that the cluster may not have: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#set-aside
      - alert: KuorumDataSetAside
        expr: max without (instance, pod) (kuorum_problem{code="set-aside"}) > 2
        labels:
          severity: critical
        annotations:
          summary: "A member has set aside writes that the cluster does not have: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#set-aside
      - alert: KuorumAlarm
        expr: max without (instance, pod) (kuorum_problem{code="alarm"}) > 1
        labels:
          severity: critical
        annotations:
          summary: "An alarm of an unknown type fails the health checks: see kuorum status"
          runbook_url: node/docs/troubleshooting.md#alarm
      - alert: KuorumDiskFull
        expr: kuorum_problem{code="disk-full"} > 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of disk space"
          runbook_url: node/docs/troubleshooting.md#disk-full
      - alert: KuorumNoFsync
        expr: kuorum_problem{code="no-fsync"} > 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs with --unsafe-no-fsync, so a crash of its machine loses writes"
          runbook_url: node/docs/troubleshooting.md#no-fsync
      - alert: KuorumDiskHung
        expr: kuorum_problem{code="disk-hung"} > 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
          runbook_url: node/docs/troubleshooting.md#disk-hung
      - alert: KuorumPeerBlocked
        expr: kuorum_problem{code="peer-blocked"} > 1
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "A peer can't dial {{ $labels.instance }}, which stays a member only by dialling out: check its peer port"
          runbook_url: node/docs/troubleshooting.md#peer-blocked
      - alert: KuorumPeerUrlDiffers
        expr: kuorum_problem{code="peer-url"} > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The member list has another peer URL for {{ $labels.instance }} than its flags, so a new member may fail to join"
          runbook_url: node/docs/troubleshooting.md#peer-url
      - alert: KuorumMemberUnreachable
        expr: max without (instance, pod) (kuorum_problem{code="member-unreachable"}) > 1
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "A member does not answer its peers: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#member-unreachable
      - alert: KuorumMemberWaits
        expr: max without (instance, pod) (kuorum_problem{code="member-waiting"}) > 1
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "A member runs, but waits: kuorum status says why"
          runbook_url: node/docs/troubleshooting.md#member-waiting
      - alert: KuorumMemberMissing
        # The second part has no name for the member. It acts should the first metric be dropped.
        expr: max without (instance, pod) (kuorum_member_missing) > 0 or ignoring (member, code) max without (instance, pod) (kuorum_problem{code="member-missing"}) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ or $labels.member "A member" }} is listed in --desired-members, but has no vote in the cluster'
          runbook_url: node/docs/troubleshooting.md#member-missing
      - alert: KuorumTwoVoters
        expr: max without (instance, pod) (kuorum_problem{code="two-voters"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The cluster has two voters, and stops if either fails"
          runbook_url: node/docs/troubleshooting.md#two-voters
      - alert: KuorumEvenVoters
        expr: max without (instance, pod) (kuorum_problem{code="even-voters"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The cluster has an even number of voters"
          runbook_url: node/docs/troubleshooting.md#even-voters
      - alert: KuorumStandbyVotes
        expr: max without (instance, pod) (kuorum_problem{code="standby-votes"}) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A member with --standby is a voter"
          runbook_url: node/docs/troubleshooting.md#standby-votes
      - alert: KuorumStandbyLags
        expr: max without (instance, pod) (kuorum_standby_lag_seconds >= 10) or 0 * (max without (instance, pod, code) (kuorum_problem{code="standby-lag"}) > 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The standby lags{{ if gt $value 0.0 }}: a failover may lose the writes of the last {{ $value | humanizeDuration }}{{ end }}"
          runbook_url: node/docs/troubleshooting.md#standby-lag
      - alert: KuorumMemberStalled
        expr: max without (instance, pod) (kuorum_problem{code="member-stalled"}) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A member runs, but does not serve: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#member-stalled
      - alert: KuorumMemberLags
        expr: kuorum_problem{code="lag"} > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is over 5,000 Raft entries behind"
          runbook_url: node/docs/troubleshooting.md#lag
      - alert: KuorumMemberRunsEtcd
        expr: max without (instance, pod) (kuorum_problem{code="runs-etcd"}) > 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A member still runs etcd: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#runs-etcd
      - alert: KuorumQuotaWarning
        expr: max without (instance, pod) (kuorum_problem{code="quota-warning"}) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The quota plugin warns: kuorum quota show says why"
          runbook_url: node/docs/troubleshooting.md#quota-warning
      - alert: KuorumWatchLag
        expr: kuorum_problem{code="watch-lag"} > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Watchers of {{ $labels.instance }} lag: kuorum top lists their clients"
          runbook_url: node/docs/troubleshooting.md#watch-lag
      - alert: KuorumConnectionsShort
        expr: kuorum_problem{code="connections"} > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of its client connections: kuorum status names the address with the most"
          runbook_url: node/docs/troubleshooting.md#connections
      - alert: KuorumCertificateExpires
        expr: kuorum_problem{code="certificate-ending"} > 1
        labels:
          severity: warning
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon: kuorum status names the file"
          runbook_url: node/docs/troubleshooting.md#certificate-ending
      - alert: KuorumCertificateExpired
        expr: kuorum_problem{code="certificate-expired"} > 1
        labels:
          severity: critical
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired or is not valid yet, and new connections fail"
          runbook_url: node/docs/troubleshooting.md#certificate-expired
      - alert: KuorumCertificateRefused
        expr: kuorum_problem{code="certificate-refused"} > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "New TLS connections between {{ $labels.instance }} and a peer are refused, so restarting a member is unsafe"
          runbook_url: node/docs/troubleshooting.md#certificate-refused
      - alert: KuorumReloadFailed
        expr: kuorum_problem{code="reload-failed"} > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't reload a TLS file or its credentials file: kuorum status names the file"
          runbook_url: node/docs/troubleshooting.md#reload-failed
      - alert: KuorumNoNewBackup
        expr: kuorum_problem{code="backup-failed"} > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} takes no new backup: kuorum status says why"
          runbook_url: node/docs/troubleshooting.md#backup-failed
      - alert: KuorumPolicyNotInForce
        expr: kuorum_problem{code="plugin"} > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "An enforced plugin does not work on {{ $labels.instance }}: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#plugin
      - alert: KuorumPolicyNotInForce
        expr: kuorum_problem{code="plugin"} > 2
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses writes, since an enforced plugin does not work: kuorum status names it"
          runbook_url: node/docs/troubleshooting.md#plugin
      - alert: KuorumDiskFills
        expr: predict_linear(kuorum_disk_free_bytes[1h], 14400) < 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "At this rate the disk of {{ $labels.instance }} is full within four hours"
          runbook_url: node/docs/quota-and-limits.md#recover-from-a-full-disk
