# Prometheus alerting rules. Outside Kubernetes, list this file under rule_files. Clusters are distinguished by the
# namespace and job labels. docs/operations/alerts.md has a runbook for each alert, and tests/unit/helm tests the rules.
# The chart selects its release by these labels, so every rule on the nodes' metrics must keep both in its result.
# Series of a named database have the label `database`, which a summary shows as JOB/NAME.
# The label `feature` says what an alert is about. The rules are sorted by it, and start with the core alerts.
groups:
  - name: raftstorage
    rules:
      - alert: RaftStorageDown
        # A deleted pod is no longer a target, so look for nodes seen in the last six hours. After that, the alert stays
        # firing as long as the job has targets. A job without targets means that the cluster was uninstalled.
        expr: |
          (
            max by (namespace, job) (last_over_time(raftstorage_node_term[6h]))
              or max by (namespace, job) (last_over_time(ALERTS{alertname="RaftStorageDown", alertstate="firing"}[1h]))
                and max by (namespace, job) (up) == 0
          )
            unless max by (namespace, job) (raftstorage_node_term)
        for: 2m
        labels: {severity: critical, feature: core}
        annotations:
          summary: Prometheus cannot scrape any node of {{ $labels.job }}.
          runbook: docs/operations/alerts.md#raftstoragedown

      - alert: RaftStorageNoLeader
        # Learners may be scraped as a separate job, which never has a leader. RaftStorageLeaderNotScraped is
        # pending or firing while the followers have a leader that Prometheus does not see.
        expr: |
          sum by (namespace, job) (raftstorage_node_role{role="leader"}) == 0
            and sum by (namespace, job) (raftstorage_node_role{role!="learner"}) > 0
            unless on (namespace, job) ALERTS{alertname="RaftStorageLeaderNotScraped"}
        for: 1m
        labels: {severity: critical, feature: core}
        annotations:
          summary: Cluster {{ $labels.job }} has no leader, so nothing can be committed.
          runbook: docs/operations/alerts.md#raftstoragenoleader

      - alert: RaftStorageCommitsStalled
        # Look for the absence of a working leader, so that a change of leader does not restart the timer.
        # If the leader is not scraped, use the followers' view.
        expr: |
          sum by (namespace, job) (raftstorage_node_role{role!="learner"}) > 0
            unless on (namespace, job) (
              (
                raftstorage_node_role{role="leader"} == 1
                  or raftstorage_node_role{role="follower"} == 1
                    and on (namespace, job) ALERTS{alertname="RaftStorageLeaderNotScraped"}
              )
                unless on (namespace, job, instance) (
                  raftstorage_node_uncommitted_age_seconds >= 10
                    or raftstorage_node_tick_age_seconds >= 10
                    or raftstorage_node_spare_voters < 0
                )
            )
            unless on (namespace, job) ALERTS{alertname="RaftStorageNoLeader", alertstate="firing"}
        for: 90s
        labels: {severity: critical, feature: core}
        annotations:
          summary: Cluster {{ $labels.job }} does not complete commits.
          runbook: docs/operations/alerts.md#raftstoragecommitsstalled

      - alert: RaftStorageNoSpareVoter
        # Prefer the leader's count: only the leader detects hung followers, whose connections stay open.
        expr: |
          (
            max by (namespace, job) (
              raftstorage_node_spare_voters
                and on (namespace, job, instance) raftstorage_node_role{role="leader"} == 1
            )
              or max by (namespace, job) (raftstorage_node_spare_voters)
          ) <= 0
            and max by (namespace, job) (raftstorage_node_voters) >= 2
        for: 15m
        labels: {severity: critical, feature: core}
        annotations:
          summary: Cluster {{ $labels.job }} cannot commit if it loses another voter.
          runbook: docs/operations/alerts.md#raftstoragenosparevoter

      - alert: RaftStorageDataCorrupt
        expr: raftstorage_node_corrupt == 1
        for: 5m
        labels: {severity: critical, feature: core}
        annotations:
          summary: The node {{ $labels.instance }} has corrupt data, and has not repaired it yet.
          runbook: docs/operations/alerts.md#raftstoragedatacorrupt

      - alert: RaftStorageDataRepaired
        expr: raftstorage_node_recent_repairs > min_over_time(raftstorage_node_recent_repairs[1d])
        for: 1m
        labels: {severity: warning, feature: core}
        annotations:
          summary: The node {{ $labels.instance }} has repaired corrupt data, so its disk may be failing.
          runbook: docs/operations/alerts.md#raftstoragedatarepaired

      - alert: RaftStorageDiskFull
        expr: raftstorage_node_disk_full == 1
        for: 2m
        labels: {severity: critical, feature: core}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, and the node rejects commits if it is the leader.
          runbook: docs/operations/alerts.md#raftstoragediskfull

      - alert: RaftStorageDiskFills
        expr: |
          raftstorage_node_disk_free_bytes < 2 * raftstorage_node_disk_reserve_bytes
            or (
              predict_linear(raftstorage_node_disk_free_bytes[6h], 86400) < raftstorage_node_disk_reserve_bytes
                and raftstorage_node_disk_free_bytes < 0.3 * raftstorage_node_disk_size_bytes
            )
        for: 30m
        labels: {severity: warning, feature: core}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full, or will be within a day.
          runbook: docs/operations/alerts.md#raftstoragediskfills

      - alert: RaftStorageCertificateEnds
        # Automatic renewal normally happens with a third of the lifetime left, so alert only below 20%.
        # With cert-manager, the chart omits the half about clients.
        expr: |
          raftstorage_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            and raftstorage_node_certificate_expiry_timestamp_seconds - time() < 0.2 * (
              raftstorage_node_certificate_expiry_timestamp_seconds
                - raftstorage_node_certificate_begin_timestamp_seconds)
          or min by (namespace, job, client) (
            raftstorage_node_client_certificate_expiry_timestamp_seconds - time() < 14 * 86400
              and raftstorage_node_client_certificate_expiry_timestamp_seconds - time() < 0.2 * (
                raftstorage_node_client_certificate_expiry_timestamp_seconds
                  - raftstorage_node_client_certificate_begin_timestamp_seconds))
        for: 30m
        labels: {severity: warning, feature: core}
        annotations:
          summary: >-
            The certificate of {{ if $labels.client }}the client {{ $labels.client }}{{ else }}{{ $labels.instance }},
            or its CA certificate,{{ end }} expires in
            {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstoragecertificateends

      - alert: RaftStorageCertificateUnusable
        expr: raftstorage_node_certificate_unusable == 1
        for: 10m
        labels: {severity: warning, feature: core}
        annotations:
          summary: The TLS files of {{ $labels.instance }} are unusable. Correct them before the node restarts.
          runbook: docs/operations/alerts.md#raftstoragecertificateunusable

      - alert: RaftStorageNoBackup
        # A new database has no backup until the next run, which is within an hour by default.
        expr: min by (namespace, job, database) (raftstorage_database_lacks_backup) == 1
        for: 2h
        labels: {severity: warning, feature: core}
        annotations:
          summary: The database {{ $labels.job }}/{{ $labels.database }} has data, but no backup of it has succeeded.
          runbook: docs/operations/alerts.md#raftstoragenobackup

      - alert: RaftStorageCopyOverdue
        # Use the minimum, because a lagging node may not know about the latest backup.
        expr: min by (namespace, job, database, copy) (raftstorage_copy_overdue) == 1
        for: 2m
        labels: {severity: warning, feature: core}
        annotations:
          summary: The backup {{ $labels.copy }} of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} has stopped or keeps failing.
          runbook: docs/operations/alerts.md#raftstoragecopyoverdue

      - alert: RaftStorageCopyNotRestored
        expr: max by (namespace, job, database, copy) (raftstorage_copy_restored) == 0
        for: 5m
        labels: {severity: warning, feature: core}
        annotations:
          summary: The last test restore of backup {{ $labels.copy }} of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} failed.
          runbook: docs/operations/alerts.md#raftstoragecopynotrestored

      - alert: RaftStorageClientCutOff
        expr: raftstorage_client_cut_off > 0
        for: 2m
        labels: {severity: critical, feature: core}
        annotations:
          summary: The application {{ $labels.instance }} cannot reach any node of {{ $labels.storage }}.
          runbook: docs/operations/alerts.md#raftstorageclientcutoff

      - alert: RaftStorageClientLeaderUnreachable
        expr: raftstorage_client_leader_unreachable > 0 unless raftstorage_client_cut_off > 0
        for: 2m
        labels: {severity: critical, feature: core}
        annotations:
          summary: The application {{ $labels.instance }} cannot reach a leader of {{ $labels.storage }}, and cannot commit.
          runbook: docs/operations/alerts.md#raftstorageclientleaderunreachable

      - alert: RaftStorageCommitsRefused
        # The default database stays fenced after it has moved away, which matters only if all databases are fenced.
        expr: |
          max by (namespace, job, database, reason) (
            raftstorage_database_refuses_commits
              and on (namespace, job, instance) raftstorage_node_role{role="leader"} == 1
              unless (
                raftstorage_database_refuses_commits{database="1", reason="fenced"}
                  and on (namespace, job, instance) (
                    raftstorage_database_clients
                      unless ignoring (reason) raftstorage_database_refuses_commits{reason="fenced"}
                  )
              )
          )
        for: 15m
        labels: {severity: critical, feature: cluster}
        annotations:
          summary: The database {{ $labels.job }}/{{ $labels.database }} refuses commits ({{ $labels.reason }}).
          runbook: docs/operations/alerts.md#raftstoragecommitsrefused

      - alert: RaftStorageDiskStalled
        expr: raftstorage_node_disk_stall_seconds >= 5
        for: 1m
        labels: {severity: critical, feature: cluster}
        annotations:
          summary: No log write has completed on {{ $labels.instance }} for {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstoragediskstalled

      - alert: RaftStorageLeaderNotScraped
        # A follower forgets a silent leader after an election timeout, unless its own event loop is blocked.
        expr: |
          sum by (namespace, job) (raftstorage_node_role{role="leader"}) == 0
            and sum by (namespace, job) (raftstorage_node_role{role!="learner"})
              < max by (namespace, job) (raftstorage_node_voters)
            and on (namespace, job) (
              raftstorage_node_role{role="follower"} == 1
                and on (namespace, job, instance) raftstorage_node_leader_id > 0
                unless on (namespace, job, instance) (
                  raftstorage_node_tick_age_seconds >= 10 or raftstorage_node_spare_voters < 0
                )
            )
        for: 10m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: Cluster {{ $labels.job }} has a leader, but Prometheus does not scrape it.
          runbook: docs/operations/alerts.md#raftstorageleadernotscraped

      - alert: RaftStorageMemberMissing
        expr: max by (namespace, job, peer) (raftstorage_node_peer_connected) == 0
        for: 10m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: No node of {{ $labels.job }} can reach member {{ $labels.peer }}.
          runbook: docs/operations/alerts.md#raftstoragemembermissing

      - alert: RaftStorageMemberLags
        # Exclude unreachable members, which have their own alert, and members that are fetching a snapshot.
        # The leader knows what a member has stored, and only the member knows what it has applied.
        expr: |
          max by (namespace, job, peer) (
            raftstorage_node_follower_lag_seconds
              or label_replace(
                (
                  raftstorage_node_uncommitted_age_seconds
                    and raftstorage_node_commit_index > raftstorage_node_applied_index
                    unless on (namespace, job, instance) raftstorage_node_role{role="leader"} == 1
                ) * on (namespace, job, instance) group_left (node_id) raftstorage_node_info,
                "peer", "$1", "node_id", "(.+)")
          ) > 60
            and max by (namespace, job, peer) (raftstorage_node_peer_connected) == 1
            unless on (namespace, job, peer) label_replace(
              (raftstorage_node_snapshot_fetch_total_bytes > 0)
                * on (namespace, job, instance) group_left (node_id) raftstorage_node_info,
              "peer", "$1", "node_id", "(.+)")
        for: 10m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: >-
            Member {{ $labels.peer }} of {{ $labels.job }} is
            {{ $value | humanizeDuration }} behind.
          runbook: docs/operations/alerts.md#raftstoragememberlags

      - alert: RaftStorageElections
        # A rolling upgrade changes the leader about once per voter. A node whose directory was moved or copied
        # adds 1048576 to the term without an election.
        expr: |
          max by (namespace, job) (raftstorage_node_term) % 1048576
            - min_over_time((max by (namespace, job) (raftstorage_node_term) % 1048576)[15m:30s])
            > 2 * max by (namespace, job) (raftstorage_node_voters)
        for: 5m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: The leader of {{ $labels.job }} changes frequently.
          runbook: docs/operations/alerts.md#raftstorageelections

      - alert: RaftStorageNodeRestarts
        # A node that crashes right after it starts is rarely up during a scrape, hence last_over_time.
        expr: last_over_time(raftstorage_node_unplanned_starts[15m]) > 3
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: Node {{ $labels.instance }} started {{ $value }} times within an hour without a clean stop.
          runbook: docs/operations/alerts.md#raftstoragenoderestarts

      - alert: RaftStorageSnapshotsFail
        expr: sum by (namespace, job, instance) (increase(raftstorage_node_snapshot_failures_total[1h])) > 5
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: Snapshots fail repeatedly on {{ $labels.instance }}.
          runbook: docs/operations/alerts.md#raftstoragesnapshotsfail

      - alert: RaftStorageClockWrong
        # The node's clock is compared with Prometheus's clock at each scrape.
        expr: abs(raftstorage_node_time_seconds - timestamp(raftstorage_node_time_seconds)) > 60
        for: 10m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstorageclockwrong

      - alert: RaftStorageClocksDisagree
        expr: raftstorage_node_clock_disputed == 1 or raftstorage_node_clock_correction_seconds != 0
        for: 5m
        labels: {severity: warning, feature: cluster}
        annotations:
          summary: No majority of the voters agrees with the clock of {{ $labels.instance }}.
          runbook: docs/operations/alerts.md#raftstorageclocksdisagree

      - alert: RaftStorageDiskSlow
        expr: |
          rate(raftstorage_node_wal_sync_seconds_sum[5m]) / rate(raftstorage_node_wal_sync_seconds_count[5m]) > 0.25
        for: 15m
        labels: {severity: warning, feature: performance}
        annotations:
          summary: Log writes on {{ $labels.instance }} take {{ $value | humanizeDuration }} on average.
          runbook: docs/operations/alerts.md#raftstoragediskslow

      - alert: RaftStorageNodeHeldUp
        expr: raftstorage_node_loop_lag_max_seconds > 0.5
        for: 15m
        labels: {severity: warning, feature: performance}
        annotations:
          summary: The event loop of node {{ $labels.instance }} stalls for up to {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstoragenodeheldup

      - alert: RaftStorageOverloaded
        expr: |
          sum by (namespace, job) (rate(raftstorage_node_refused_total{reason="busy"}[5m]))
            > 0.1 * sum by (namespace, job) (rate(raftstorage_node_call_seconds_count[5m]))
        for: 15m
        labels: {severity: warning, feature: performance}
        annotations:
          summary: The nodes of {{ $labels.job }} are overloaded and reject more than 10% of requests.
          runbook: docs/operations/alerts.md#raftstorageoverloaded

      - alert: RaftStorageCommitsSlow
        expr: |
          histogram_quantile(0.5, sum by (namespace, job, le) (
            rate(raftstorage_node_call_seconds_bucket{call=~"commit|finish"}[5m]))) > 1
        for: 15m
        labels: {severity: warning, feature: performance}
        annotations:
          summary: >-
            The median commit latency of {{ $labels.job }} is
            {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstoragecommitsslow

      - alert: RaftStorageConflicts
        expr: |
          sum by (namespace, job) (rate(raftstorage_node_votes_total{result="conflict"}[10m])) > 0.1
            and sum by (namespace, job) (rate(raftstorage_node_votes_total{result="conflict"}[10m]))
              > 0.5 * sum by (namespace, job) (rate(raftstorage_node_commits_total{result="committed"}[10m]))
        for: 15m
        labels: {severity: warning, feature: performance}
        annotations:
          summary: More than a third of the transactions on {{ $labels.job }} have conflicts.
          runbook: docs/operations/alerts.md#raftstorageconflicts

      - alert: RaftStorageClientHangs
        expr: sum by (namespace, job) (increase(raftstorage_node_expired_votes_total[30m])) > 3
        labels: {severity: warning, feature: performance}
        annotations:
          summary: Clients of {{ $labels.job }} leave transactions unfinished, which blocks other clients.
          runbook: docs/operations/alerts.md#raftstorageclienthangs

      - alert: RaftStorageAwaitsRestore
        # Ask the leader, because a lagging node may not know that the restore is complete.
        expr: |
          max by (namespace, job) (
            raftstorage_node_awaits_restore and on (namespace, job, instance) raftstorage_node_role{role="leader"} == 1
          ) == 1
        for: 15m
        labels: {severity: critical, feature: backup}
        annotations:
          summary: Cluster {{ $labels.job }} refuses applications until it has been restored from a backup.
          runbook: docs/operations/alerts.md#raftstorageawaitsrestore

      - alert: RaftStorageCopyOld
        # Use the minimum, because a lagging node may not know about the latest backup.
        expr: |
          min by (namespace, job, database, copy) (raftstorage_copy_age_seconds) > 1.5 * 86400
            unless max by (namespace, job, database, copy) (raftstorage_copy_overdue)
            unless max by (namespace, job, database, copy) (raftstorage_copy_extra) == 1
        for: 1h
        labels: {severity: warning, feature: backup}
        annotations:
          summary: >-
            The backup or secondary site {{ $labels.copy }} of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} is
            {{ $value | humanizeDuration }} old.
          runbook: docs/operations/alerts.md#raftstoragecopyold

      - alert: RaftStorageCopyNotTried
        # Failed test restores trigger RaftStorageCopyNotRestored. A backup that was never tested has no test age.
        expr: |
          (
            min by (namespace, job, database, copy) (raftstorage_copy_trial_age_seconds) > 15 * 86400
              or (
                min by (namespace, job, database, copy) (raftstorage_copy_age_seconds)
                  and min by (namespace, job, database, copy) (raftstorage_copy_age_seconds offset 14d)
                  unless max by (namespace, job, database, copy) (raftstorage_copy_restored)
              )
          ) unless max by (namespace, job, database, copy) (raftstorage_copy_extra) == 1
        for: 1h
        labels: {severity: warning, feature: backup}
        annotations:
          summary: Backup {{ $labels.copy }} of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} has had no test restore for two weeks.
          runbook: docs/operations/alerts.md#raftstoragecopynottried

      - alert: RaftStorageCopyIncomplete
        expr: |
          min by (namespace, job, database, copy) (raftstorage_copy_incomplete) == 1
            unless max by (namespace, job, database, copy) (raftstorage_copy_extra) == 1
        for: 5m
        labels: {severity: warning, feature: backup}
        annotations:
          summary: A pack of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} did not wait for the backup or secondary site {{ $labels.copy }}, whose history now has a gap.
          runbook: docs/operations/alerts.md#raftstoragecopyincomplete

      - alert: RaftStorageCopyMissing
        expr: min by (namespace, job, database, copy) (raftstorage_copy_missing) == 1
        for: 5m
        labels: {severity: warning, feature: backup}
        annotations:
          summary: The backup {{ $labels.copy }} of {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} was not found at its location.
          runbook: docs/operations/alerts.md#raftstoragecopymissing

      - alert: RaftStorageUpkeepOverdue
        # Use the minimum, because a lagging node may not know about the latest success.
        expr: min by (namespace, job, task) (raftstorage_upkeep_overdue) > 0
        for: 5m
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The {{ $labels.task }} job of {{ $labels.job }} is overdue.
          runbook: docs/operations/alerts.md#raftstorageupkeepoverdue

      - alert: RaftStorageUpkeepFails
        expr: min by (namespace, job, task) (raftstorage_upkeep_failures) > 0
        for: 30m
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The {{ $labels.task }} job of {{ $labels.job }} keeps failing.
          runbook: docs/operations/alerts.md#raftstorageupkeepfails

      - alert: RaftStorageUpkeepOptionsDiffer
        expr: max by (namespace, job) (raftstorage_upkeep_settings_differ) > 0
        for: 1h
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The nodes of {{ $labels.job }} have different upkeep options.
          runbook: docs/operations/alerts.md#raftstorageupkeepoptionsdiffer

      - alert: RaftStorageJobHeldBack
        # A store with a retention period refuses deletions by design.
        expr: >-
          max by (namespace, job, database, task, cause) (
            raftstorage_database_job_held_seconds{cause!="deletion_refused"}
          )
        for: 1h
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: "The job {{ $labels.task }} of {{ $labels.job }}/{{ $labels.database }} is held back: {{ $labels.cause }}."
          runbook: docs/operations/alerts.md#raftstoragejobheldback

      - alert: RaftStorageJobNeverSucceeded
        # RaftStorageNoBackup covers backups. Jobs do not start before the initial restore is complete.
        expr: |
          min by (namespace, job, task) (raftstorage_node_job_never_succeeded{task!="backup"}) == 1
            unless on (namespace, job) raftstorage_node_awaits_restore == 1
        for: 2h
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The {{ $labels.task }} job of {{ $labels.job }} has never succeeded.
          runbook: docs/operations/alerts.md#raftstoragejobneversucceeded

      - alert: RaftStorageJobFails
        # Use the maximum, because a verification may have found corrupt data on only one node.
        expr: |
          max by (namespace, job, task) (raftstorage_node_job_failing) == 1
            unless on (namespace, job) raftstorage_node_awaits_restore == 1
        for: 1h
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The {{ $labels.task }} job of {{ $labels.job }} has found a problem, or is late.
          runbook: docs/operations/alerts.md#raftstoragejobfails

      - alert: RaftStoragePackStalls
        expr: raftstorage_pack_running == 1 and changes(raftstorage_pack_done[1h]) == 0
        for: 2h
        labels: {severity: warning, feature: upkeep}
        annotations:
          summary: The pack on {{ $labels.instance }}{{ with $labels.database }}/{{ . }}{{ end }} is making no progress.
          runbook: docs/operations/alerts.md#raftstoragepackstalls

      - alert: RaftStorageQuotaNearlyUsed
        # Use the minimum, because a lagging node may not have finished a pack.
        expr: |
          min by (namespace, job, database) (raftstorage_database_quota_used_bytes / raftstorage_database_quota_bytes) > 0.9
        for: 15m
        labels: {severity: warning, feature: hosting}
        annotations:
          summary: The database {{ $labels.job }}/{{ $labels.database }} uses {{ $value | humanizePercentage }} of its quota.
          runbook: docs/operations/alerts.md#raftstoragequotanearlyused

      - alert: RaftStorageSiteBehind
        # Use the minimum, because a lagging node does not know the cluster's latest position.
        expr: min by (namespace, job, database) (raftstorage_site_behind_seconds) > 60
        for: 1m
        labels: {severity: warning, feature: secondary-sites}
        annotations:
          summary: >-
            {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} is {{ $value | humanizeDuration }} behind its primary site.
          runbook: docs/operations/alerts.md#raftstoragesitebehind

      - alert: RaftStorageSiteUntold
        expr: max by (namespace, job, database) (raftstorage_site_untold) > 0
        for: 5m
        labels: {severity: warning, feature: secondary-sites}
        annotations:
          summary: Cluster {{ $labels.job }}{{ with $labels.database }}/{{ . }}{{ end }} was promoted, but the old primary site is not fenced and may still accept writes.
          runbook: docs/operations/alerts.md#raftstoragesiteuntold

      - alert: RaftStorageOffloaderBehind
        # Use the minimum, because a lagging node may not know about the latest pass.
        expr: min by (namespace, job) (raftstorage_tier_offloader_age_seconds) > 1.5 * 86400
        for: 1h
        labels: {severity: warning, feature: blob-offloading}
        annotations:
          summary: The offloader of {{ $labels.job }} has not finished a pass for {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#raftstorageoffloaderbehind

      - alert: RaftStorageBlobStoreUnreadable
        expr: max by (namespace, job, instance) (raftstorage_tier_unreadable) > 0
        for: 5m
        labels: {severity: critical, feature: blob-offloading}
        annotations:
          summary: The node {{ $labels.instance }} cannot read the blob store.
          runbook: docs/operations/alerts.md#raftstorageblobstoreunreadable

      - alert: RaftStorageBlobMissing
        expr: sum by (namespace, job) (increase(raftstorage_tier_reads_total{result="missing"}[1h])) > 0
        labels: {severity: critical, feature: blob-offloading}
        annotations:
          summary: An offloaded blob of {{ $labels.job }} is missing from the blob store.
          runbook: docs/operations/alerts.md#raftstorageblobmissing

      - alert: RaftStorageBlobStoreHalted
        expr: max by (namespace, job) (raftstorage_tier_halted) > 0
        for: 5m
        labels: {severity: critical, feature: blob-offloading}
        annotations:
          summary: The blob store of {{ $labels.job }} is halted, because two clusters have used it.
          runbook: docs/operations/alerts.md#raftstorageblobstorehalted
