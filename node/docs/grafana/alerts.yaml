# Rules for Prometheus that tell when somebody should look at a cluster. Change the bounds as you need them.
#
# They expect that /metrics of every member is scraped by a job with "kuorum" in its name, and so leave an etcd alone. Members are
# of one cluster if their targets differ only in the labels instance and pod. So give each cluster its own job, or a label such as
# cluster. If further labels differ between members, add them to the lists behind "without".
groups:
  - name: kuorum
    rules:
      - alert: KuorumMemberDown
        expr: up{job=~".*kuorum.*"} == 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: KuorumNoLeader
        expr: etcd_server_has_leader{job=~".*kuorum.*"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so it takes no writes"
      - alert: KuorumManyElections
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*kuorum.*"}[1h]) > 4
        annotations:
          summary: "The leader changes often: look at the disks and the network of the members"
      - alert: KuorumSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*kuorum.*"}[5m])) > 0.1
        for: 10m
        annotations:
          summary: "Writes wait for the disk of {{ $labels.instance }}"
      - alert: KuorumStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*kuorum.*"} / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} will soon refuse writes: compact, defragment, or raise the quota"
      - alert: KuorumValuesDamaged
        expr: kuorum_disk_damaged_values > 0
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
        expr: time() - max without (instance, pod, state) (kuorum_backup_timestamp_seconds{state="whole"}) > 172800 and max without (instance, pod) (etcd_debugging_mvcc_current_revision) > max without (instance, pod, state) (kuorum_backup_revision{state="whole"})
        for: 15m
        annotations:
          summary: "The newest backup is older than two days"
      - alert: KuorumBackupTargetLost
        expr: kuorum_backup_target_lost == 1
        annotations:
          summary: "The backup target of {{ $labels.instance }} has lost its backups: see that it is mounted, and run kuorum backup list"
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
