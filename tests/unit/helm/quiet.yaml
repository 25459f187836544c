# Scenarios in which no alert may fire. `promtool test rules` runs this file.
rule_files: [../../../helm/raftstorage/files/alerts.yaml]
evaluation_interval: 30s

tests:
  - name: an upgrade of three nodes, three minutes each, under a load that they can bear
    interval: 30s
    input_series:
      # Node a is away from minute 10 to 13, b from 14 to 17, c, which leads, from 18 to 21.
      - {series: 'raftstorage_node_term{job="objects", instance="a"}', values: '7x19 _x6 7x16 9x40'}
      - {series: 'raftstorage_node_term{job="objects", instance="b"}', values: '7x27 _x6 7x8 9x40'}
      - {series: 'raftstorage_node_term{job="objects", instance="c"}', values: '7x35 _x6 9x40'}
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="leader"}', values: '0x19 _x6 0x10 1x46'}
      - {series: 'raftstorage_node_role{job="objects", instance="b", role="leader"}', values: '0x27 _x6 0x48'}
      - {series: 'raftstorage_node_role{job="objects", instance="c", role="leader"}', values: '1x35 _x6 0x40'}
      - {series: 'raftstorage_node_role{job="objects", instance="a", role="follower"}', values: '1x19 _x6 1x10 0x46'}
      - {series: 'raftstorage_node_voters{job="objects", instance="a"}', values: '3x19 _x6 3x56'}
      - {series: 'raftstorage_node_voters{job="objects", instance="c"}', values: '3x35 _x6 3x40'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="a"}', values: '1x19 _x6 1x2 0x6 1x2 0x6 1x40'}
      - {series: 'raftstorage_node_spare_voters{job="objects", instance="c"}', values: '1x19 0x6 1x2 0x6 1x2 _x6 1x40'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="c", peer="1"}', values: '1x19 0x6 1x10 _x6 1x40'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="c", peer="2"}', values: '1x27 0x6 1x2 _x6 1x40'}
      - {series: 'raftstorage_node_peer_connected{job="objects", instance="a", peer="3"}', values: '1x19 _x6 1x10 0x6 1x40'}
      - {series: 'raftstorage_node_follower_lag_seconds{job="objects", instance="c", peer="1"}', values: '0x19 0+30x6 90 0x10'}
      - {series: 'process_start_time_seconds{job="objects", instance="a"}', values: '100x19 _x6 900x56'}
      - {series: 'process_start_time_seconds{job="objects", instance="b"}', values: '100x27 _x6 1200x48'}
      - {series: 'process_start_time_seconds{job="objects", instance="c"}', values: '100x35 _x6 1500x40'}
      - {series: 'raftstorage_node_loop_lag_max_seconds{job="objects", instance="c"}', values: '0.2x35 _x6 1 1 1 1 0.2x36'}
      - {series: 'raftstorage_node_time_seconds{job="objects", instance="c"}', values: '2+30x35 _x6 1232+30x40'}
      # 500 commits a second; 1% of requests are rejected, and 50% while there is no leader.
      - {series: 'raftstorage_node_call_seconds_count{job="objects", instance="c", call="commit"}', values: '0+15000x35 _x6 0x40'}
      - {series: 'raftstorage_node_call_seconds_count{job="objects", instance="a", call="commit"}', values: '0x19 _x6 0x16 0+15000x40'}
      - {series: 'raftstorage_node_refused_total{job="objects", instance="c", reason="busy"}', values: '0+150x35 _x6 0x40'}
      - {series: 'raftstorage_node_refused_total{job="objects", instance="a", reason="busy"}', values: '0x19 _x6 0x16 7500+150x40'}
      - {series: 'raftstorage_node_call_seconds_bucket{job="objects", instance="c", call="commit", le="0.1"}', values: '0+14000x35 _x6 0x40'}
      - {series: 'raftstorage_node_call_seconds_bucket{job="objects", instance="c", call="commit", le="+Inf"}', values: '0+15000x35 _x6 0x40'}
      - {series: 'raftstorage_node_wal_sync_seconds_sum{job="objects", instance="c"}', values: '0+28x35 _x6 0+28x40'}
      - {series: 'raftstorage_node_wal_sync_seconds_count{job="objects", instance="c"}', values: '0+1400x35 _x6 0+1400x40'}
      # One transaction in ten meets a conflict, and one was left unfinished.
      - {series: 'raftstorage_node_votes_total{job="objects", instance="c", result="conflict"}', values: '0+1500x35 _x6 0x40'}
      - {series: 'raftstorage_node_commits_total{job="objects", instance="c", result="committed"}', values: '0+15000x35 _x6 0x40'}
      - {series: 'raftstorage_node_expired_votes_total{job="objects", instance="c"}', values: '0x20 1x15 _x6 0x40'}
      # A gigabyte an hour, of 20.
      - {series: 'raftstorage_node_disk_free_bytes{job="objects", instance="c"}', values: '17-0.0083x80'}
      - {series: 'raftstorage_node_disk_size_bytes{job="objects", instance="c"}', values: '20x80'}
      - {series: 'raftstorage_node_disk_reserve_bytes{job="objects", instance="c"}', values: '0.4x80'}
      - {series: 'raftstorage_node_disk_full{job="objects", instance="c"}', values: '0x80'}
      - {series: 'raftstorage_node_snapshot_failures_total{job="objects", instance="c", event="serve"}', values: '0x20 2x60'}
      - {series: 'raftstorage_pack_running{job="objects", instance="c"}', values: '1x80'}
      - {series: 'raftstorage_pack_done{job="objects", instance="c"}', values: '0+100x80'}
      # Nobody commits, and a backup is made each night.
      - {series: 'raftstorage_copy_age_seconds{job="objects", instance="c", copy="nightly"}', values: '86000+60x6 0+60x73'}
      - {series: 'raftstorage_copy_restored{job="objects", instance="c", copy="nightly"}', values: '1x80'}
      - {series: 'raftstorage_copy_incomplete{job="objects", instance="c", copy="nightly"}', values: '0x80'}
      - {series: 'raftstorage_copy_missing{job="objects", instance="c", copy="nightly"}', values: '0x80'}
      - {series: 'raftstorage_client_cut_off{job="shop", instance="x", storage="main"}', values: '0x80'}
      - {series: 'raftstorage_client_leader_unreachable{job="shop", instance="x", storage="main"}', values: '0x40 1 0x39'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[40m])', eval_time: 40m, exp_samples: []}
      - {expr: 'count(count_over_time(ALERTS{alertstate="pending"}[40m])) > bool 0', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}

  - name: the directories of two voters are moved to other disks
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_term{instance="a"}', values: '7x5 1048584x5 2097161x20'}
      - {series: 'raftstorage_node_voters{instance="a"}', values: '3x32'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="RaftStorageElections"}[30m])', eval_time: 30m, exp_samples: []}

  - name: one node alone, restarted by its operator every half an hour
    interval: 1m
    input_series:
      - {series: 'raftstorage_node_term{instance="a"}', values: '1x28 _ 2x28 _ 3x28'}
      - {series: 'raftstorage_node_role{instance="a", role="leader"}', values: '1x28 _ 1x28 _ 1x28'}
      - {series: 'raftstorage_node_role{instance="a", role="follower"}', values: '0x28 _ 0x28 _ 0x28'}
      - {series: 'raftstorage_node_voters{instance="a"}', values: '1x28 _ 1x28 _ 1x28'}
      - {series: 'raftstorage_node_spare_voters{instance="a"}', values: '0x28 _ 0x28 _ 0x28'}
      - {series: 'process_start_time_seconds{instance="a"}', values: '0+60x5 300x22 _ 1740x28 _ 3480x28'}
      - {series: 'raftstorage_node_unplanned_starts{instance="a"}', values: '1x28 _ 1x28 _ 0x28'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[80m])', eval_time: 80m, exp_samples: []}
