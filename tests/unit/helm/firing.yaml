# Scenarios in which each alert must fire. `promtool test rules` runs this file.
rule_files: [../../../helm/raftstorage/files/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: all nodes stop
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_term{namespace="db", job="objects", instance="a"}', values: '3x10 stale'}
    alert_rule_test:
      - {alertname: RaftStorageDown, eval_time: 12m, exp_alerts: []}
      - alertname: RaftStorageDown
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, namespace: db, job: objects}
            exp_annotations:
              summary: Prometheus cannot scrape any node of objects.
              runbook: docs/operations/alerts.md#raftstoragedown

  - name: two of three nodes are lost; a job with learners alone has no leader of its own
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x4 0x20'}
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="follower"}', values: '0x4 1x20'}
      - {series: 'raftstorage_node_role{job="replicas", instance="d", role="leader"}', values: '0x24'}
      - {series: 'raftstorage_node_role{job="replicas", instance="d", role="follower"}', values: '0x24'}
      - {series: 'raftstorage_node_role{job="replicas", instance="d", role="learner"}', values: '1x24'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="a"}', values: '1x4 -1x20'}
      - {series: 'raftstorage_node_voters{job="objects", instance="a"}', values: '3x24'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="2"}', values: '1x4 0x20'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="3"}', values: '1x24'}
      - {series: 'raftstorage_node_follower_lag_seconds{job="objects", instance="a", peer="2"}', values: '0x4 60+60x20'}
    alert_rule_test:
      - {alertname: RaftStorageMemberLags, eval_time: 24m, exp_alerts: []}
      - alertname: RaftStorageNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: objects}
            exp_annotations:
              summary: Cluster objects has no leader, so nothing can be committed.
              runbook: docs/operations/alerts.md#raftstoragenoleader
      - {alertname: RaftStorageCommitsStalled, eval_time: 9m, exp_alerts: []}
      - {alertname: RaftStorageNoSpareVoter, eval_time: 19m, exp_alerts: []}
      - alertname: RaftStorageNoSpareVoter
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: objects}
            exp_annotations:
              summary: Cluster objects cannot commit if it loses another voter.
              runbook: docs/operations/alerts.md#raftstoragenosparevoter
      - alertname: RaftStorageMemberMissing
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, peer: "2"}
            exp_annotations:
              summary: No node of objects can reach member 2.
              runbook: docs/operations/alerts.md#raftstoragemembermissing

  - name: only the leader is not scraped
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x4 stale'}
      - {series: 'raftstorage_node_role{job="objects", instance="b", role="leader"}', values: '0x20'}
      - {series: 'raftstorage_node_role{job="objects", instance="b", role="follower"}', values: '1x20'}
      - {series: 'raftstorage_node_leader_id{job="objects", instance="b"}', values: '1x20'}
      - {series: 'raftstorage_node_voters{job="objects", instance="b"}', values: '3x20'}
    alert_rule_test:
      - alertname: RaftStorageLeaderNotScraped
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects}
            exp_annotations:
              summary: Cluster objects has a leader, but Prometheus does not scrape it.
              runbook: docs/operations/alerts.md#raftstorageleadernotscraped

  - name: writes stop at minute 5 in four ways; one cluster has only a deposed leader with old entries
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="waits", instance="a", role="leader"}', values: '1x9'}
      - {series: 'raftstorage_node_uncommitted_age_seconds{job="waits", instance="a"}', values: '0x4 10+60x4'}
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x9'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="a"}', values: '1x4 -1x4'}
      - {series: 'raftstorage_node_disk_stall_seconds{job="objects", instance="b"}', values: '0x4 10+60x4'}
      - {series: 'raftstorage_node_role{job="blocked", instance="a", role="leader"}', values: '1x9'}
      - {series: 'raftstorage_node_tick_age_seconds{job="blocked", instance="a"}', values: '0x4 10+60x4'}
      - {series: 'raftstorage_node_role{job="flaps", instance="a", role="leader"}', values: '1x5 0 1 0 1'}
      - {series: 'raftstorage_node_role{job="flaps", instance="a", role="follower"}', values: '0x5 1 0 1 0'}
      - {series: 'raftstorage_node_uncommitted_age_seconds{job="flaps", instance="a"}', values: '0x4 10+60x4'}
      - {series: 'raftstorage_node_role{job="deposed", instance="a", role="leader"}', values: '1x9'}
      - {series: 'raftstorage_node_tick_age_seconds{job="deposed", instance="a"}', values: '0x4 10+60x4'}
      - {series: 'raftstorage_node_role{job="deposed", instance="b", role="leader"}', values: '0x4 1x4'}
    alert_rule_test:
      - alertname: RaftStorageCommitsStalled
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: waits}
            exp_annotations:
              summary: Cluster waits does not complete commits.
              runbook: docs/operations/alerts.md#raftstoragecommitsstalled
          - exp_labels: {severity: critical, feature: core, job: objects}
            exp_annotations:
              summary: Cluster objects does not complete commits.
              runbook: docs/operations/alerts.md#raftstoragecommitsstalled
          - exp_labels: {severity: critical, feature: core, job: blocked}
            exp_annotations:
              summary: Cluster blocked does not complete commits.
              runbook: docs/operations/alerts.md#raftstoragecommitsstalled
          - exp_labels: {severity: critical, feature: core, job: flaps}
            exp_annotations:
              summary: Cluster flaps does not complete commits.
              runbook: docs/operations/alerts.md#raftstoragecommitsstalled
      - alertname: RaftStorageCommitsStalled
        eval_time: 6m
        exp_alerts: []
      - alertname: RaftStorageDiskStalled
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, feature: cluster, job: objects, instance: b}
            exp_annotations:
              summary: No log write has completed on b for 1m 10s.
              runbook: docs/operations/alerts.md#raftstoragediskstalled

  - name: two voters have no spare; a single node, and a cluster that is growing, raise no alert
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_voters{job="pair"}', values: '2x20'}
      - {series: 'raftstorage_node_spare_voters{job="pair"}', values: '0x20'}
      - {series: 'raftstorage_node_voters{job="single"}', values: '1x20'}
      - {series: 'raftstorage_node_spare_voters{job="single"}', values: '0x20'}
      - {series: 'raftstorage_node_voters{job="grows"}', values: '1x9 2x10'}
      - {series: 'raftstorage_node_spare_voters{job="grows"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job="pair", alertname="RaftStorageNoSpareVoter"}', value: 1}

  - name: one follower hangs, and the other one does not know
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x24'}
      - {series: 'raftstorage_node_role{job="objects", instance="b", role="leader"}', values: '0x24'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="a"}', values: '1x4 0x20'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="b"}', values: '1x24'}
      - {series: 'raftstorage_node_voters{job="objects", instance="a"}', values: '3x24'}
    alert_rule_test:
      - alertname: RaftStorageNoSpareVoter
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: objects}
            exp_annotations:
              summary: Cluster objects cannot commit if it loses another voter.
              runbook: docs/operations/alerts.md#raftstoragenosparevoter

  - name: one follower is too slow, one is away, one fetches a snapshot
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_follower_lag_seconds{job="objects", instance="a", peer="2"}', values: '0+60x20'}
      - {series: 'raftstorage_node_follower_lag_seconds{job="objects", instance="a", peer="3"}', values: '0+60x20'}
      - {series: 'raftstorage_node_follower_lag_seconds{job="objects", instance="a", peer="4"}', values: '0+60x20'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="2"}', values: '1x20'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="3"}', values: '0x20'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="4"}', values: '1x20'}
      - {series: 'raftstorage_node_snapshot_fetch_total_bytes{job="objects", instance="d"}', values: '9000x20'}
      - {series: 'raftstorage_node_info{job="objects", instance="d", node_id="4", version="1"}', values: '1x20'}
    alert_rule_test:
      - alertname: RaftStorageMemberLags
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, peer: "2"}
            exp_annotations:
              summary: Member 2 of objects is 15m 0s behind.
              runbook: docs/operations/alerts.md#raftstoragememberlags

  - name: a node crashes as soon as it has started, and is scraped while it is down
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_unplanned_starts{job="objects", instance="a"}', values: '0 stale _x4 1 stale _x4 2 stale _x4 3 stale _x4 4 stale'}
      - {series: 'raftstorage_node_term{job="objects", instance="a"}', values: '7 stale _x4 7 stale _x4 7 stale _x4 7 stale _x4 7 stale'}
    alert_rule_test:
      - alertname: RaftStorageNodeRestarts
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, instance: a}
            exp_annotations:
              summary: Node a started 4 times within an hour without a clean stop.
              runbook: docs/operations/alerts.md#raftstoragenoderestarts

  - name: a node crashes every ten minutes, and leadership moves every minute
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_unplanned_starts{job="objects", instance="a"}', values: '0x9 1x9 2x9 3x9 4x20'}
      - {series: 'process_start_time_seconds{job="shop", instance="x"}', values: '0+60x60'}
      - {series: 'raftstorage_node_term{job="objects", instance="a"}', values: '1048577+1x60'}
      - {series: 'raftstorage_node_voters{job="objects", instance="a"}', values: '3x60'}
    alert_rule_test:
      - alertname: RaftStorageNodeRestarts
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, instance: a}
            exp_annotations:
              summary: Node a started 4 times within an hour without a clean stop.
              runbook: docs/operations/alerts.md#raftstoragenoderestarts
      - alertname: RaftStorageElections
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects}
            exp_annotations:
              summary: The leader of objects changes frequently.
              runbook: docs/operations/alerts.md#raftstorageelections

  - name: a disk runs full
    interval: 5m
    input_series:
      - {series: 'raftstorage_node_disk_free_bytes{job="objects", instance="a"}', values: '50-2x24'}
      - {series: 'raftstorage_node_disk_size_bytes{job="objects", instance="a"}', values: '100x24'}
      - {series: 'raftstorage_node_disk_reserve_bytes{job="objects", instance="a"}', values: '2x24'}
      - {series: 'raftstorage_node_disk_full{job="objects", instance="a"}', values: '0x19 1x4'}
      - {series: 'raftstorage_node_disk_free_bytes{job="objects", instance="b"}', values: '3x24'}
      - {series: 'raftstorage_node_disk_reserve_bytes{job="objects", instance="b"}', values: '2x24'}
    alert_rule_test:
      - alertname: RaftStorageDiskFills
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, instance: b}
            exp_annotations:
              summary: The disk of b is nearly full, or will be within a day.
              runbook: docs/operations/alerts.md#raftstoragediskfills
      - alertname: RaftStorageDiskFills
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, instance: a}
            exp_annotations:
              summary: The disk of a is nearly full, or will be within a day.
              runbook: docs/operations/alerts.md#raftstoragediskfills
          - exp_labels: {severity: warning, feature: core, job: objects, instance: b}
            exp_annotations:
              summary: The disk of b is nearly full, or will be within a day.
              runbook: docs/operations/alerts.md#raftstoragediskfills
      - alertname: RaftStorageDiskFull
        eval_time: 105m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: objects, instance: a}
            exp_annotations:
              summary: The disk of a is full, and the node rejects commits if it is the leader.
              runbook: docs/operations/alerts.md#raftstoragediskfull

  - name: one node stays corrupt, and another repairs itself
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_corrupt{job="objects", instance="a"}', values: '1x10'}
      - {series: 'raftstorage_node_corrupt{job="objects", instance="b"}', values: 1x2 0x8}
      - {series: 'raftstorage_node_recent_repairs{job="objects", instance="a"}', values: '3x10'}
      - {series: 'raftstorage_node_recent_repairs{job="objects", instance="b"}', values: 0x2 1x8}
    alert_rule_test:
      - alertname: RaftStorageDataCorrupt
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: objects, instance: a}
            exp_annotations:
              summary: The node a has corrupt data, and has not repaired it yet.
              runbook: docs/operations/alerts.md#raftstoragedatacorrupt
      - alertname: RaftStorageDataRepaired
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, instance: b}
            exp_annotations:
              summary: The node b has repaired corrupt data, so its disk may be failing.
              runbook: docs/operations/alerts.md#raftstoragedatarepaired

  - name: one of two databases is near its quota
    interval: 1m
    input_series:
      - {series: 'raftstorage_database_quota_bytes{job="objects", instance="a", database="shop"}', values: '100x20'}
      - {series: 'raftstorage_database_quota_used_bytes{job="objects", instance="a", database="shop"}', values: '95x20'}
      - {series: 'raftstorage_database_quota_bytes{job="objects", instance="a", database="blog"}', values: '100x20'}
      - {series: 'raftstorage_database_quota_used_bytes{job="objects", instance="a", database="blog"}', values: '85x20'}
    alert_rule_test:
      - alertname: RaftStorageQuotaNearlyUsed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, feature: hosting, job: objects, database: shop}
            exp_annotations:
              summary: The database objects/shop uses 95% of its quota.
              runbook: docs/operations/alerts.md#raftstoragequotanearlyused

  - name: a slow disk, a starved processor, a wrong clock, and more work than the nodes can do
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_wal_sync_seconds_sum{job="objects", instance="a"}', values: '0+30x40'}
      - {series: 'raftstorage_node_wal_sync_seconds_count{job="objects", instance="a"}', values: '0+60x40'}
      - {series: 'raftstorage_node_loop_lag_max_seconds{job="objects", instance="a"}', values: '2x40'}
      - {series: 'raftstorage_node_time_seconds{job="objects", instance="a"}', values: '0+60x40'}
      - {series: 'raftstorage_node_time_seconds{job="objects", instance="b"}', values: '-120+60x40'}
      - {series: 'raftstorage_node_clock_correction_seconds{job="objects", instance="a"}', values: '0x40'}
      - {series: 'raftstorage_node_clock_correction_seconds{job="objects", instance="b"}', values: '120x40'}
      - {series: 'raftstorage_node_clock_disputed{job="objects", instance="b"}', values: '0x40'}
      - {series: 'raftstorage_node_refused_total{job="objects", instance="a", reason="busy"}', values: '0+300x40'}
      - {series: 'raftstorage_node_call_seconds_count{job="objects", instance="a", call="commit"}', values: '0+900x40'}
      - {series: 'raftstorage_node_call_seconds_bucket{job="objects", instance="a", call="commit", le="1.0"}', values: '0+100x40'}
      - {series: 'raftstorage_node_call_seconds_bucket{job="objects", instance="a", call="commit", le="2.0"}', values: '0+800x40'}
      - {series: 'raftstorage_node_call_seconds_bucket{job="objects", instance="a", call="commit", le="+Inf"}', values: '0+900x40'}
    alert_rule_test:
      - alertname: RaftStorageDiskSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects, instance: a}
            exp_annotations:
              summary: Log writes on a take 500ms on average.
              runbook: docs/operations/alerts.md#raftstoragediskslow
      - alertname: RaftStorageNodeHeldUp
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects, instance: a}
            exp_annotations:
              summary: The event loop of node a stalls for up to 2s.
              runbook: docs/operations/alerts.md#raftstoragenodeheldup
      - alertname: RaftStorageClocksDisagree
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, instance: b}
            exp_annotations:
              summary: No majority of the voters agrees with the clock of b.
              runbook: docs/operations/alerts.md#raftstorageclocksdisagree
      - alertname: RaftStorageClockWrong
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, instance: b}
            exp_annotations:
              summary: The clock of b is off by 2m 0s.
              runbook: docs/operations/alerts.md#raftstorageclockwrong
      - alertname: RaftStorageOverloaded
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects}
            exp_annotations:
              summary: The nodes of objects are overloaded and reject more than 10% of requests.
              runbook: docs/operations/alerts.md#raftstorageoverloaded
      - alertname: RaftStorageCommitsSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects}
            exp_annotations:
              summary: The median commit latency of objects is 1.5s.
              runbook: docs/operations/alerts.md#raftstoragecommitsslow

  - name: every second try meets a conflict, and a client hangs again and again
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_votes_total{job="objects", instance="a", result="conflict"}', values: '0+100x40'}
      - {series: 'raftstorage_node_votes_total{job="objects", instance="b", result="reserved"}', values: '0+100x40'}
      - {series: 'raftstorage_node_commits_total{job="objects", instance="a", result="committed"}', values: '0+100x40'}
      - {series: 'raftstorage_node_expired_votes_total{job="objects", instance="a"}', values: '0x9 1x4 2x4 3x4 4x4 5x20'}
    alert_rule_test:
      - alertname: RaftStorageConflicts
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects}
            exp_annotations:
              summary: More than a third of the transactions on objects have conflicts.
              runbook: docs/operations/alerts.md#raftstorageconflicts
      - {alertname: RaftStorageClientHangs, eval_time: 20m, exp_alerts: []}
      - alertname: RaftStorageClientHangs
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, feature: performance, job: objects}
            exp_annotations:
              summary: Clients of objects leave transactions unfinished, which blocks other clients.
              runbook: docs/operations/alerts.md#raftstorageclienthangs

  - name: a stalled pack, failing snapshots, and a disconnected application
    interval: 5m
    input_series:
      - {series: 'raftstorage_pack_running{job="objects", instance="a"}', values: '1x60'}
      - {series: 'raftstorage_pack_done{job="objects", instance="a"}', values: '0+10x3 30x60'}
      - {series: 'raftstorage_pack_running{job="objects", instance="b"}', values: '1x60'}
      - {series: 'raftstorage_pack_done{job="objects", instance="b"}', values: '0+10x60'}
      - {series: 'raftstorage_node_snapshot_failures_total{job="objects", instance="a", event="serve"}', values: '0+1x60'}
      - {series: 'raftstorage_client_cut_off{job="shop", instance="x", storage="main"}', values: '0x10 1x10'}
      - {series: 'raftstorage_client_leader_unreachable{job="shop", instance="x", storage="main"}', values: '0x10 1x10'}
      - {series: 'raftstorage_client_cut_off{job="shop", instance="y", storage="main"}', values: '0x20'}
      - {series: 'raftstorage_client_leader_unreachable{job="shop", instance="y", storage="main"}', values: '0x10 1x10'}
      - {series: 'raftstorage_site_behind_seconds{job="objects", instance="a"}', values: '0+300x60'}
      - {series: 'raftstorage_site_behind_seconds{job="objects", instance="b"}', values: '900+300x60'}
      - {series: 'raftstorage_site_untold{job="objects", instance="a"}', values: '1x60'}
      # Node b lags.
      - {series: 'raftstorage_copy_age_seconds{job="objects", instance="a", copy="nightly"}', values: '129000+300x60'}
      - {series: 'raftstorage_copy_age_seconds{job="objects", instance="b", copy="nightly"}', values: '500000+300x60'}
      - {series: 'raftstorage_copy_restored{job="objects", instance="a", copy="nightly"}', values: '0x60'}
      - {series: 'raftstorage_copy_trial_age_seconds{job="objects", instance="a", copy="nightly"}', values: '1290000+300x60'}
      - {series: 'raftstorage_copy_incomplete{job="objects", instance="a", copy="nightly"}', values: '1x60'}
      - {series: 'raftstorage_copy_missing{job="objects", instance="a", copy="nightly"}', values: '1x60'}
      - {series: 'raftstorage_copy_extra{job="objects", instance="a", copy="nightly"}', values: '0x60'}
      # The intact backup of another database must not hide a missing backup of the same name.
      - {series: 'raftstorage_copy_missing{job="objects", instance="a", copy="nightly", database="blog"}', values: '0x60'}
      - {series: 'raftstorage_copy_missing{job="objects", instance="a", copy="nightly", database="shop"}', values: '1x60'}
      # Two one-year certificates, one with ten days left, and a one-day certificate with half a day left.
      - {series: 'raftstorage_node_certificate_begin_timestamp_seconds{job="objects", instance="a"}', values: '-30672000x60'}
      - {series: 'raftstorage_node_certificate_expiry_timestamp_seconds{job="objects", instance="a"}', values: '864000x60'}
      - {series: 'raftstorage_node_certificate_begin_timestamp_seconds{job="objects", instance="b"}', values: '-15768000x60'}
      - {series: 'raftstorage_node_certificate_expiry_timestamp_seconds{job="objects", instance="b"}', values: '15768000x60'}
      - {series: 'raftstorage_node_certificate_begin_timestamp_seconds{job="objects", instance="c"}', values: '-43200x60'}
      - {series: 'raftstorage_node_certificate_expiry_timestamp_seconds{job="objects", instance="c"}', values: '43200x60'}
      - {series: 'raftstorage_node_certificate_unusable{job="objects", instance="a"}', values: '1x60'}
      - {series: 'raftstorage_node_certificate_unusable{job="objects", instance="b"}', values: '0x60'}
    alert_rule_test:
      - alertname: RaftStoragePackStalls
        eval_time: 200m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, instance: a}
            exp_annotations:
              summary: The pack on a is making no progress.
              runbook: docs/operations/alerts.md#raftstoragepackstalls
      - {alertname: RaftStorageCopyOld, eval_time: 1h, exp_alerts: []}
      - alertname: RaftStorageCopyOld
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: nightly}
            exp_annotations:
              summary: The backup or secondary site nightly of objects is 1d 13h 30m 0s old.
              runbook: docs/operations/alerts.md#raftstoragecopyold
      - alertname: RaftStorageCopyNotRestored
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, copy: nightly}
            exp_annotations:
              summary: The last test restore of backup nightly of objects failed.
              runbook: docs/operations/alerts.md#raftstoragecopynotrestored
      - alertname: RaftStorageCopyNotTried
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: nightly}
            exp_annotations:
              summary: Backup nightly of objects has had no test restore for two weeks.
              runbook: docs/operations/alerts.md#raftstoragecopynottried
      - alertname: RaftStorageCopyIncomplete
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: nightly}
            exp_annotations:
              summary: A pack of objects did not wait for the backup or secondary site nightly, whose history now has a gap.
              runbook: docs/operations/alerts.md#raftstoragecopyincomplete
      - alertname: RaftStorageCopyMissing
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: nightly}
            exp_annotations:
              summary: The backup nightly of objects was not found at its location.
              runbook: docs/operations/alerts.md#raftstoragecopymissing
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: nightly, database: shop}
            exp_annotations:
              summary: The backup nightly of objects/shop was not found at its location.
              runbook: docs/operations/alerts.md#raftstoragecopymissing
      - alertname: RaftStorageSiteUntold
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, feature: secondary-sites, job: objects}
            exp_annotations:
              summary: Cluster objects was promoted, but the old primary site is not fenced and may still accept writes.
              runbook: docs/operations/alerts.md#raftstoragesiteuntold
      - alertname: RaftStorageSiteBehind
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: secondary-sites, job: objects}
            exp_annotations:
              summary: objects is 1h 0m 0s behind its primary site.
              runbook: docs/operations/alerts.md#raftstoragesitebehind
      - alertname: RaftStorageSnapshotsFail
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, feature: cluster, job: objects, instance: a}
            exp_annotations:
              summary: Snapshots fail repeatedly on a.
              runbook: docs/operations/alerts.md#raftstoragesnapshotsfail
      - alertname: RaftStorageCertificateEnds
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, instance: a}
            exp_annotations:
              summary: The certificate of a, or its CA certificate, expires in 9d 23h 0m 0s.
              runbook: docs/operations/alerts.md#raftstoragecertificateends
      - alertname: RaftStorageCertificateUnusable
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, instance: a}
            exp_annotations:
              summary: The TLS files of a are unusable. Correct them before the node restarts.
              runbook: docs/operations/alerts.md#raftstoragecertificateunusable
      - alertname: RaftStorageClientCutOff
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: shop, instance: x, storage: main}
            exp_annotations:
              summary: The application x cannot reach any node of main.
              runbook: docs/operations/alerts.md#raftstorageclientcutoff
      - alertname: RaftStorageClientLeaderUnreachable
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, job: shop, instance: y, storage: main}
            exp_annotations:
              summary: The application y cannot reach a leader of main, and cannot commit.
              runbook: docs/operations/alerts.md#raftstorageclientleaderunreachable

  - name: blob offloading fails
    interval: 1m
    input_series:
      - {series: 'raftstorage_tier_offloader_age_seconds{job="objects", instance="a"}', values: '129000+60x120'}
      - {series: 'raftstorage_tier_offloader_age_seconds{job="other", instance="b"}', values: '200000x120'}
      - {series: 'raftstorage_tier_offloader_age_seconds{job="other", instance="c"}', values: '30x120'}
      - {series: 'raftstorage_tier_unreadable{job="objects", instance="a"}', values: '0x10 1x110'}
      - {series: 'raftstorage_tier_halted{job="objects", instance="a"}', values: '0x10 1x110'}
      - {series: 'raftstorage_tier_reads_total{job="objects", instance="a", result="missing"}', values: '0x10 1x110'}
    alert_rule_test:
      - {alertname: RaftStorageOffloaderBehind, eval_time: 1h, exp_alerts: []}
      - alertname: RaftStorageOffloaderBehind
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning, feature: blob-offloading, job: objects}
            exp_annotations:
              summary: The offloader of objects has not finished a pass for 1d 13h 30m 0s.
              runbook: docs/operations/alerts.md#raftstorageoffloaderbehind
      - {alertname: RaftStorageBlobStoreUnreadable, eval_time: 13m, exp_alerts: []}
      - alertname: RaftStorageBlobStoreUnreadable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, feature: blob-offloading, job: objects, instance: a}
            exp_annotations:
              summary: The node a cannot read the blob store.
              runbook: docs/operations/alerts.md#raftstorageblobstoreunreadable
      - {alertname: RaftStorageBlobMissing, eval_time: 100m, exp_alerts: []}
      - alertname: RaftStorageBlobMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, feature: blob-offloading, job: objects}
            exp_annotations:
              summary: An offloaded blob of objects is missing from the blob store.
              runbook: docs/operations/alerts.md#raftstorageblobmissing
      - alertname: RaftStorageBlobStoreHalted
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, feature: blob-offloading, job: objects}
            exp_annotations:
              summary: The blob store of objects is halted, because two clusters have used it.
              runbook: docs/operations/alerts.md#raftstorageblobstorehalted

  - name: upkeep jobs
    interval: 1m
    input_series:
      - {series: 'raftstorage_upkeep_overdue{job="objects", instance="a", task="backup"}', values: '1x90'}
      - {series: 'raftstorage_upkeep_overdue{job="objects", instance="a", task="pack"}', values: '1x90'}
      - {series: 'raftstorage_upkeep_overdue{job="objects", instance="b", task="pack"}', values: '0x90'}
      - {series: 'raftstorage_upkeep_failures{job="objects", instance="a", task="backup"}', values: '2x90'}
      - {series: 'raftstorage_upkeep_settings_differ{job="objects", instance="a"}', values: '1x90'}
    alert_rule_test:
      - {alertname: RaftStorageUpkeepOverdue, eval_time: 3m, exp_alerts: []}
      - alertname: RaftStorageUpkeepOverdue
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, task: backup}
            exp_annotations:
              summary: The backup job of objects is overdue.
              runbook: docs/operations/alerts.md#raftstorageupkeepoverdue
      - {alertname: RaftStorageUpkeepFails, eval_time: 20m, exp_alerts: []}
      - alertname: RaftStorageUpkeepFails
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, task: backup}
            exp_annotations:
              summary: The backup job of objects keeps failing.
              runbook: docs/operations/alerts.md#raftstorageupkeepfails
      - {alertname: RaftStorageUpkeepOptionsDiffer, eval_time: 50m, exp_alerts: []}
      - alertname: RaftStorageUpkeepOptionsDiffer
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects}
            exp_annotations:
              summary: The nodes of objects have different upkeep options.
              runbook: docs/operations/alerts.md#raftstorageupkeepoptionsdiffer

  - name: one database never had a backup, and the continuous backup of another has stopped
    interval: 1m
    input_series:
      - {series: 'raftstorage_database_lacks_backup{job="objects", instance="a", database="shop"}', values: '1x130'}
      - {series: 'raftstorage_database_lacks_backup{job="objects", instance="a", database="blog"}', values: '0x130'}
      - {series: 'raftstorage_database_lacks_backup{job="objects", instance="b", database="blog"}', values: '1x130'}
      - {series: 'raftstorage_copy_overdue{job="objects", database="blog", copy="s3"}', values: '0x10 1x120'}
      - {series: 'raftstorage_copy_overdue{job="objects", database="blog", copy="weekly"}', values: '0x130'}
      - {series: 'raftstorage_copy_age_seconds{job="objects", database="blog", copy="weekly"}', values: '400000x130'}
    alert_rule_test:
      - {alertname: RaftStorageNoBackup, eval_time: 110m, exp_alerts: []}
      - {alertname: RaftStorageCopyOld, eval_time: 125m, exp_alerts: []}
      - alertname: RaftStorageNoBackup
        eval_time: 125m
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, database: shop}
            exp_annotations:
              summary: The database objects/shop has data, but no backup of it has succeeded.
              runbook: docs/operations/alerts.md#raftstoragenobackup
      - alertname: RaftStorageCopyOverdue
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, database: blog, copy: s3}
            exp_annotations:
              summary: The backup s3 of objects/blog has stopped or keeps failing.
              runbook: docs/operations/alerts.md#raftstoragecopyoverdue

  - name: one cluster awaits its restore, and in another one only a lagging follower does
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x30'}
      - {series: 'raftstorage_node_awaits_restore{job="objects", instance="a"}', values: '1x20 0x10'}
      - {series: 'raftstorage_node_role{job="other", instance="a", role="leader"}', values: '1x30'}
      - {series: 'raftstorage_node_role{job="other", instance="b", role="leader"}', values: '0x30'}
      - {series: 'raftstorage_node_awaits_restore{job="other", instance="a"}', values: '0x30'}
      - {series: 'raftstorage_node_awaits_restore{job="other", instance="b"}', values: '1x30'}
    alert_rule_test:
      - {alertname: RaftStorageAwaitsRestore, eval_time: 14m, exp_alerts: []}
      - alertname: RaftStorageAwaitsRestore
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, feature: backup, job: objects}
            exp_annotations:
              summary: Cluster objects refuses applications until it has been restored from a backup.
              runbook: docs/operations/alerts.md#raftstorageawaitsrestore
      - {alertname: RaftStorageAwaitsRestore, eval_time: 22m, exp_alerts: []}

  - name: a site is fenced, and in another cluster only the default database has moved away
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '1x20'}
      - {series: 'raftstorage_database_clients{job="objects", instance="a", database="1"}', values: '0x20'}
      - {series: 'raftstorage_database_refuses_commits{job="objects", instance="a", database="1", reason="fenced"}', values: '1x20'}
      - {series: 'raftstorage_node_role{job="other", instance="a", role="leader"}', values: '1x20'}
      - {series: 'raftstorage_database_clients{job="other", instance="a", database="1"}', values: '0x20'}
      - {series: 'raftstorage_database_clients{job="other", instance="a", database="shop"}', values: '0x20'}
      - {series: 'raftstorage_database_refuses_commits{job="other", instance="a", database="1", reason="fenced"}', values: '1x20'}
    alert_rule_test:
      - {alertname: RaftStorageCommitsRefused, eval_time: 14m, exp_alerts: []}
      - alertname: RaftStorageCommitsRefused
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, feature: cluster, job: objects, database: "1", reason: fenced}
            exp_annotations:
              summary: The database objects/1 refuses commits (fenced).
              runbook: docs/operations/alerts.md#raftstoragecommitsrefused

  - name: an offloader never works, and another one waits for a restore
    interval: 5m
    input_series:
      - {series: 'raftstorage_node_job_never_succeeded{job="objects", instance="a", task="offload"}', values: '1x30'}
      - {series: 'raftstorage_node_job_never_succeeded{job="other", instance="a", task="offload"}', values: '1x30'}
      - {series: 'raftstorage_node_awaits_restore{job="other", instance="a"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftStorageJobNeverSucceeded
        eval_time: 125m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, task: offload}
            exp_annotations:
              summary: The offload job of objects has never succeeded.
              runbook: docs/operations/alerts.md#raftstoragejobneversucceeded

  - name: a verification has found corrupt data on one node
    interval: 5m
    input_series:
      - {series: 'raftstorage_node_job_failing{job="objects", instance="a", task="verify"}', values: '1x15'}
      - {series: 'raftstorage_node_job_failing{job="objects", instance="b", task="verify"}', values: '0x15'}
    alert_rule_test:
      - {alertname: RaftStorageJobFails, eval_time: 55m, exp_alerts: []}
      - alertname: RaftStorageJobFails
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, task: verify}
            exp_annotations:
              summary: The verify job of objects has found a problem, or is late.
              runbook: docs/operations/alerts.md#raftstoragejobfails

  - name: one client's certificate of a year ends in ten days, and another client's certificate lasts only ten days
    interval: 5m
    input_series:
      - {series: 'raftstorage_node_client_certificate_begin_timestamp_seconds{job="objects", instance="a", client="shop"}', values: '-30672000x12'}
      - {series: 'raftstorage_node_client_certificate_expiry_timestamp_seconds{job="objects", instance="a", client="shop"}', values: '864000x12'}
      - {series: 'raftstorage_node_client_certificate_begin_timestamp_seconds{job="objects", instance="a", client="blog"}', values: '0x12'}
      - {series: 'raftstorage_node_client_certificate_expiry_timestamp_seconds{job="objects", instance="a", client="blog"}', values: '864000x12'}
    alert_rule_test:
      - alertname: RaftStorageCertificateEnds
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, feature: core, job: objects, client: shop}
            exp_annotations:
              summary: The certificate of the client shop expires in 9d 23h 0m 0s.
              runbook: docs/operations/alerts.md#raftstoragecertificateends

  - name: a period holds back a pack, and a store with a retention period refuses deletions
    interval: 5m
    input_series:
      - {series: 'raftstorage_database_job_held_seconds{job="objects", instance="a", database="shop", task="pack", cause="wrong_period"}', values: '90000x14'}
      - {series: 'raftstorage_database_job_held_seconds{job="objects", instance="a", database="shop", task="prune", cause="deletion_refused"}', values: '0x14'}
    alert_rule_test:
      - {alertname: RaftStorageJobHeldBack, eval_time: 50m, exp_alerts: []}
      - alertname: RaftStorageJobHeldBack
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, feature: upkeep, job: objects, database: shop, task: pack, cause: wrong_period}
            exp_annotations:
              summary: "The job pack of objects/shop is held back: wrong_period."
              runbook: docs/operations/alerts.md#raftstoragejobheldback

  - name: an extra backup is old, has a gap, and has had no test restore
    interval: 1m
    input_series:
      - {series: 'raftstorage_copy_extra{job="objects", instance="a", copy="snapshot"}', values: '1x130'}
      - {series: 'raftstorage_copy_age_seconds{job="objects", instance="a", copy="snapshot"}', values: '4000000x130'}
      - {series: 'raftstorage_copy_trial_age_seconds{job="objects", instance="a", copy="snapshot"}', values: '4000000x130'}
      - {series: 'raftstorage_copy_incomplete{job="objects", instance="a", copy="snapshot"}', values: '1x130'}
    alert_rule_test:
      - {alertname: RaftStorageCopyOld, eval_time: 125m, exp_alerts: []}
      - {alertname: RaftStorageCopyNotTried, eval_time: 125m, exp_alerts: []}
      - {alertname: RaftStorageCopyIncomplete, eval_time: 125m, exp_alerts: []}
