# Tests of alerts.yaml: `make alerts`. One Prometheus scrapes two clusters and an etcd, whose members have the same names.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a member that is down
    interval: 1m
    input_series:
      - {series: 'up{job="kuorum", cluster="a", instance="m0"}', values: 0x9}
      - {series: 'up{job="kuorum", cluster="b", instance="m0"}', values: 1x9}
      - {series: 'up{job="etcd", instance="m0"}', values: 0x9}
    alert_rule_test:
      - alertname: KuorumMemberDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "m0 does not answer"
              runbook_url: node/docs/troubleshooting.md#member-unreachable
  - name: each desired member that is missing is named once
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{job="kuorum", instance="m0", code="member-missing"}', values: 2x20}
      - {series: 'kuorum_member_missing{job="kuorum", instance="m0", member="m2"}', values: 1x20}
      - {series: 'kuorum_member_missing{job="kuorum", instance="m1", member="m2"}', values: 1x20}
      - {series: 'kuorum_member_missing{job="kuorum", instance="m0", member="m1"}', values: 1x3 0x17}
    alert_rule_test:
      - alertname: KuorumMemberMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kuorum, member: m2, severity: warning}
            exp_annotations:
              summary: "m2 is listed in --desired-members, but has no vote in the cluster"
              runbook_url: node/docs/troubleshooting.md#member-missing
  - name: a member without a leader
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kuorum", cluster="a", instance="m0"}', values: 0x9}
      - {series: 'etcd_server_has_leader{job="kuorum", cluster="b", instance="m0"}', values: 1x9}
      - {series: 'etcd_server_has_leader{job="etcd", instance="m0"}', values: 0x9}
    alert_rule_test:
      - alertname: KuorumNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: critical}
            exp_annotations:
              summary: "m0 knows no leader, so it takes no writes"
              runbook_url: node/docs/troubleshooting.md#no-leader
  - name: many elections
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="kuorum", cluster="a", instance="m0"}', values: 0+1x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="kuorum", cluster="b", instance="m0"}', values: 1x20}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m0"}', values: 0+1x20}
    alert_rule_test:
      - alertname: KuorumManyElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "The leader changes often: look at the disks and the network of the members"
              runbook_url: node/docs/troubleshooting.md#slow-requests-and-frequent-leader-elections
  - name: a slow disk is not hidden by a busy fast one
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="a", instance="m0", le="0.064"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="b", instance="m0", le="0.064"}', values: 0+9000x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m0", le="0.064"}', values: 0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="a", instance="m0", le="0.512"}', values: 0+10x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="b", instance="m0", le="0.512"}', values: 0+9000x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m0", le="0.512"}', values: 0+10x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="a", instance="m0", le="+Inf"}', values: 0+10x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kuorum", cluster="b", instance="m0", le="+Inf"}', values: 0+9000x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m0", le="+Inf"}', values: 0+10x30}
    alert_rule_test:
      - alertname: KuorumSlowDisk
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "Writes wait for the disk of m0"
              runbook_url: node/docs/troubleshooting.md#slow-disk
  - name: a store that is nearly full
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kuorum", cluster="a", instance="m0"}', values: 90x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kuorum", cluster="b", instance="m0"}', values: 10x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="m0"}', values: 90x20}
      - {series: 'etcd_server_quota_backend_bytes{job="kuorum", cluster="a", instance="m0"}', values: 100x20}
      - {series: 'etcd_server_quota_backend_bytes{job="kuorum", cluster="b", instance="m0"}', values: 100x20}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="m0"}', values: 100x20}
    alert_rule_test:
      - alertname: KuorumStoreNearlyFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "m0 will soon refuse writes: compact, defragment, or raise the quota"
              runbook_url: node/docs/troubleshooting.md#quota
  - name: backups without a verification, and the first lost audit lines
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_timestamp_seconds{state="whole", instance="m0"}', values: 200000x400}
      - {series: 'kuorum_backup_timestamp_seconds{state="verified", instance="m0"}', values: 0x400}
      - {series: 'kuorum_audit_lines_lost_total{instance="m0"}', values: 0 7x400}
    alert_rule_test:
      - alertname: KuorumBackupsUnverified
        eval_time: 390m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Two days of backups are not verified: the members' logs say why"
              runbook_url: node/docs/backup-and-restore.md#verify-backups
      - alertname: KuorumAuditLinesLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: m0, severity: warning}
            exp_annotations:
              summary: "The audit log of m0 has lost lines: check its disk"
              runbook_url: node/docs/audit-log.md#detect-lost-lines
  - name: backups that fail
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_failures_total{job="kuorum", cluster="a", instance="m0"}', values: 0+1x20}
      - {series: 'kuorum_backup_failures_total{job="kuorum", cluster="b", instance="m0"}', values: 0x20}
    alert_rule_test:
      - alertname: KuorumBackupsFail
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "Backups of m0 fail: kuorum backup list says why"
              runbook_url: node/docs/backup-and-restore.md#troubleshoot-backups
  - name: the backups of one cluster do not count for another
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="a", instance="m0"}', values: 20x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="a", instance="m0", state="whole"}', values: 10x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="a", instance="m0", state="whole"}', values: -200000x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="b", instance="m0"}', values: 500x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="b", instance="m0", state="whole"}', values: 500x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="b", instance="m0", state="whole"}', values: 0+60x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="etcd", instance="m0"}', values: 9000x40}
    alert_rule_test:
      - alertname: KuorumBackupOld
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, severity: warning}
            exp_annotations:
              summary: "The newest backup is older than two days"
              runbook_url: node/docs/troubleshooting.md#backup-old
  - name: nor for one in another job
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum-a", instance="m0"}', values: 20x40}
      - {series: 'kuorum_backup_revision{job="kuorum-a", instance="m0", state="whole"}', values: 10x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum-a", instance="m0", state="whole"}', values: -200000x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum-b", instance="m0"}', values: 500x40}
      - {series: 'kuorum_backup_revision{job="kuorum-b", instance="m0", state="whole"}', values: 500x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum-b", instance="m0", state="whole"}', values: 0+60x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="etcd", instance="m0"}', values: 9000x40}
    alert_rule_test:
      - alertname: KuorumBackupOld
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kuorum-a, severity: warning}
            exp_annotations:
              summary: "The newest backup is older than two days"
              runbook_url: node/docs/troubleshooting.md#backup-old
  - name: a store without changes needs no backup, whatever others write
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="a", instance="m0"}', values: 10x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="a", instance="m0", state="whole"}', values: 10x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="a", instance="m0", state="whole"}', values: -200000x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="b", instance="m0"}', values: 500x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="b", instance="m0", state="whole"}', values: 400x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="b", instance="m0", state="whole"}', values: 0+60x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="etcd", instance="m0"}', values: 9000x40}
    alert_rule_test:
      - alertname: KuorumBackupOld
        eval_time: 30m
        exp_alerts: []
  - name: the backups of one member count for its cluster
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="a", instance="m0", pod="p0"}', values: 20x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="a", instance="m0", pod="p0", state="whole"}', values: 10x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="a", instance="m0", pod="p0", state="whole"}', values: -200000x40}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kuorum", cluster="a", instance="m1", pod="p1"}', values: 20x40}
      - {series: 'kuorum_backup_revision{job="kuorum", cluster="a", instance="m1", pod="p1", state="whole"}', values: 19x40}
      - {series: 'kuorum_backup_timestamp_seconds{job="kuorum", cluster="a", instance="m1", pod="p1", state="whole"}', values: 0+60x40}
    alert_rule_test:
      - alertname: KuorumBackupOld
        eval_time: 30m
        exp_alerts: []
  - name: backups that are behind, and a schedule that only a plugin knows
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_unsaved_age_seconds{cluster="a", instance="m0"}', values: 0+60x10}
      - {series: 'kuorum_backup_unsaved_age_limit_seconds{cluster="a", instance="m0"}', values: 17x10}
      - {series: 'kuorum_problem{cluster="a", instance="m0", code="backup-behind"}', values: 2x10}
      - {series: 'kuorum_backup_unsaved_age_seconds{cluster="b", instance="m0"}', values: 0+60x10}
      - {series: 'kuorum_backup_unsaved_age_limit_seconds{cluster="b", instance="m0"}', values: 0x10}
      - {series: 'kuorum_backup_unsaved_age_seconds{cluster="c", instance="m0"}', values: 2x10}
      - {series: 'kuorum_backup_unsaved_age_limit_seconds{cluster="c", instance="m0"}', values: 17x10}
    alert_rule_test:
      - alertname: KuorumBackupsBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: "The backups are behind: no backup has the writes of the last 3m 0s"
              runbook_url: node/docs/troubleshooting.md#backup-behind
  - name: a standby that lags, as a voter sees it
    interval: 1m
    input_series:
      - {series: 'kuorum_standby_lag_seconds{cluster="a", instance="m0"}', values: 0+60x10}
      - {series: 'kuorum_problem{cluster="a", instance="m0", code="standby-lag"}', values: 2x10}
      - {series: 'kuorum_standby_lag_seconds{cluster="b", instance="m0"}', values: 0.3x10}
    alert_rule_test:
      - alertname: KuorumStandbyLags
        eval_time: 3m
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: "The standby lags: a failover may lose the writes of the last 3m 0s"
              runbook_url: node/docs/troubleshooting.md#standby-lag
  - name: a member that lacks a key for backups
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{instance="m0", code="backup-recipients"}', values: 1x10}
      - {series: 'kuorum_problem{instance="m1", code="backup-recipients"}', values: 0x10}
    alert_rule_test:
      - alertname: KuorumBackupRecipients
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: m0, code: backup-recipients, severity: warning}
            exp_annotations:
              summary: "A member writes backups in plaintext, or for other keys"
              runbook_url: node/docs/troubleshooting.md#backup-recipients
  - name: backups that can't be checked
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{instance="m0", code="backup-unverified"}', values: 1x70}
      - {series: 'kuorum_problem{instance="m1", code="backup-unverified"}', values: 1x10 0x60}
    alert_rule_test:
      - alertname: KuorumBackupChecksFail
        eval_time: 70m
        exp_alerts:
          - exp_labels: {instance: m0, code: backup-unverified, severity: warning}
            exp_annotations:
              summary: "A member can't check the newest backups"
              runbook_url: node/docs/troubleshooting.md#backup-unverified
  - name: a target that has lost its backups
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_target_lost{job="kuorum", cluster="a", instance="m0"}', values: 0 0 1 1 0}
      - {series: 'kuorum_backup_target_lost{job="kuorum", cluster="b", instance="m0"}', values: 0x4}
    alert_rule_test:
      - alertname: KuorumBackupTargetLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: warning}
            exp_annotations:
              summary: "The backup target of m0 has lost its backups: see that it is mounted, and run kuorum backup list"
              runbook_url: node/docs/troubleshooting.md#backup-lost
      - alertname: KuorumBackupTargetLost
        eval_time: 4m
        exp_alerts: []
  - name: a new gap, and an old one
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_gaps_total{job="kuorum", cluster="a", instance="m0"}', values: 0x9 1x80}
      - {series: 'kuorum_backup_gaps_total{job="kuorum", cluster="b", instance="m0"}', values: 2x90}
      - {series: 'process_start_time_seconds{job="kuorum", cluster="a", instance="m0"}', values: -9000x90}
      - {series: 'process_start_time_seconds{job="kuorum", cluster="b", instance="m0"}', values: -9000x90}
      - {series: 'process_start_time_seconds{job="etcd", instance="m0"}', values: -9000x90}
    alert_rule_test:
      - alertname: KuorumBackupGap
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: info}
            exp_annotations:
              summary: "Some revisions can't be restored from the backups of m0: kuorum backup list says which"
              runbook_url: node/docs/backup-and-restore.md#gaps
      - alertname: KuorumBackupGap
        eval_time: 80m
        exp_alerts: []
  - name: a gap that is found before the first scrape
    interval: 1m
    input_series:
      - {series: 'kuorum_backup_gaps_total{job="kuorum", cluster="a", instance="m0"}', values: 1x90}
      - {series: 'kuorum_backup_gaps_total{job="kuorum", cluster="b", instance="m0"}', values: 0x90}
      - {series: 'process_start_time_seconds{job="kuorum", cluster="a", instance="m0"}', values: 0x90}
      - {series: 'process_start_time_seconds{job="kuorum", cluster="b", instance="m0"}', values: 0x90}
      - {series: 'process_start_time_seconds{job="etcd", instance="m0"}', values: 0x90}
    alert_rule_test:
      - alertname: KuorumBackupGap
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: info}
            exp_annotations:
              summary: "Some revisions can't be restored from the backups of m0: kuorum backup list says which"
              runbook_url: node/docs/backup-and-restore.md#gaps
      - alertname: KuorumBackupGap
        eval_time: 80m
        exp_alerts: []
  - name: a plugin in quarantine
    interval: 1m
    input_series:
      - {series: 'plugin_quarantined{job="kuorum", cluster="a", instance="m0", plugin="guard"}', values: 1x9}
      - {series: 'plugin_quarantined{job="kuorum", cluster="b", instance="m0", plugin="guard"}', values: 0x9}
    alert_rule_test:
      - alertname: KuorumPluginFails
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, plugin: guard, severity: warning}
            exp_annotations:
              summary: "Plugin guard keeps failing on m0: kuorum plugin inspect says why"
              runbook_url: node/docs/plugins.md#monitor-a-plugin
  - name: a policy that fails
    interval: 1m
    input_series:
      - {series: 'plugin_failing{job="kuorum", cluster="a", instance="m0", plugin="week", kind="compaction", error="week.js:6"}', values: 1}
      - {series: 'plugin_failing{job="kuorum", cluster="a", instance="m1", plugin="week", kind="compaction", error="week.js:6"}', values: 1}
    alert_rule_test:
      - alertname: KuorumPolicyFails
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, plugin: week, kind: compaction, error: "week.js:6", severity: warning}
            exp_annotations:
              summary: "Plugin week fails (compaction): week.js:6"
              runbook_url: node/docs/troubleshooting.md#plugin
  - name: corrupt and repaired values
    interval: 1m
    input_series:
      - {series: 'kuorum_disk_damaged_values{job="kuorum", cluster="a", instance="m0"}', values: 2x9}
      - {series: 'kuorum_disk_damaged_values{job="kuorum", cluster="b", instance="m0"}', values: 0x6 1 0x2}
      - {series: 'kuorum_disk_repaired_values_total{job="kuorum", cluster="a", instance="m0"}', values: 0x9}
      - {series: 'kuorum_disk_repaired_values_total{job="kuorum", cluster="b", instance="m0"}', values: 0x6 1x2}
    alert_rule_test:
      - alertname: KuorumValuesDamaged
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: a, instance: m0, severity: critical}
            exp_annotations:
              summary: "m0 has corrupt values that no member repairs: kuorum status names their keys"
              runbook_url: node/docs/troubleshooting.md#data-corrupt
      - alertname: KuorumValuesRepaired
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: kuorum, cluster: b, instance: m0, severity: warning}
            exp_annotations:
              summary: "m0 has repaired corrupt values: check its disk"
              runbook_url: node/docs/disaster-recovery.md#repair-of-corrupt-values
  - name: a member that is cut off is no lost quorum
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{code="no-quorum", cluster="a", instance="m0"}', values: 3x9}
      - {series: 'kuorum_problem{code="no-quorum", cluster="b", instance="m0"}', values: 3x9}
      - {series: 'kuorum_problem{code="no-quorum", cluster="b", instance="m1"}', values: 0x9}
    alert_rule_test:
      - alertname: KuorumNoQuorum
        eval_time: 5m
        exp_alerts:
          - exp_labels: {code: no-quorum, cluster: a, severity: critical}
            exp_annotations:
              summary: "No member reaches a quorum: kuorum status says what to do"
              runbook_url: node/docs/troubleshooting.md#no-quorum
  - name: data that was set aside, unless it is still being compared
    interval: 1m
    input_series:
      - {series: 'kuorum_problem{code="set-aside", cluster="a", instance="m0"}', values: 0x9}
      - {series: 'kuorum_problem{code="set-aside", cluster="a", instance="m1"}', values: 1 2x8}
      - {series: 'kuorum_problem{code="set-aside", cluster="b", instance="m0"}', values: 1x9}
    alert_rule_test:
      - alertname: KuorumDataSetAside
        eval_time: 5m
        exp_alerts:
          - exp_labels: {code: set-aside, cluster: a, severity: warning}
            exp_annotations:
              summary: "A member has set aside data that the cluster may not have: kuorum status names it"
              runbook_url: node/docs/troubleshooting.md#set-aside
  - name: a disk that fills
    interval: 1m
    input_series:
      - {series: 'kuorum_disk_free_bytes{instance="m0"}', values: 200-1x60}
      - {series: 'kuorum_disk_free_bytes{instance="m1"}', values: 2000-1x60}
    alert_rule_test:
      - alertname: KuorumDiskFills
        eval_time: 50m
        exp_alerts:
          - exp_labels: {instance: m0, severity: warning}
            exp_annotations:
              summary: "At this rate the disk of m0 is full within four hours"
              runbook_url: node/docs/quota-and-limits.md#recover-from-a-full-disk
