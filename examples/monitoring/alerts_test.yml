# promtool test rules examples/monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: all is well, after a restart of each server
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="a"}', values: 1x20}
      - {series: 'raft_leader_known{job="raft", instance="a", node_id="n1"}', values: 1x20}
      - {series: 'raft_replication_lag{job="raft", instance="a", node_id="n1", peer_id="n2"}', values: 3x20}
      - {series: 'raft_replication_failed_heartbeats_total{job="raft", instance="a", node_id="n1", peer_id="n2"}', values: 7x20}
      - {series: 'raft_term{job="raft", instance="a", node_id="n1"}', values: 1x5 2x1 3x1 4x11}
      - {series: 'raft_store_room_bytes{job="raft", instance="a", node_id="n1"}', values: 5000000000x20}
      - {series: 'raft_certificate_seconds_left{job="raft", instance="a", node_id="n1"}', values: 2000000x20}
      - {series: 'raft_store_room_bytes{job="raft", instance="small", node_id="n2"}', values: 500000000x20}
      - {series: 'raft_commit_time_seconds_bucket{job="raft", instance="a", node_id="n1", le="0.1"}', values: 0+60x20}
      - {series: 'raft_commit_time_seconds_bucket{job="raft", instance="a", node_id="n1", le="+Inf"}', values: 0+60x20}
      - {series: 'raft_snapshot_failed_total{job="raft", instance="a", node_id="n1"}', values: 1x70}
    alert_rule_test:
      - {eval_time: 15m, alertname: RaftNoLeader, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftServerDown, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftManyElections, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftPeerBehind, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftDiskNearlyFull, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftCertificateEnds, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftServerWithoutLeader, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftSlowCommits, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftVoterLostData, exp_alerts: []}
      - {eval_time: 15m, alertname: RaftStatesDiffer, exp_alerts: []}
      - {eval_time: 65m, alertname: RaftSnapshotFailed, exp_alerts: []}

  - name: one server knows no leader, and the cluster works
    interval: 1m
    input_series:
      - {series: 'raft_leader_known{job="raft", instance="a", node_id="n1"}', values: 1x20}
      - {series: 'raft_leader_known{job="raft", instance="d", node_id="n4"}', values: 0x20}
    alert_rule_test:
      - {eval_time: 15m, alertname: RaftNoLeader, exp_alerts: []}
      - eval_time: 15m
        alertname: RaftServerWithoutLeader
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: d, node_id: n4}
            exp_annotations: {summary: "n4 knows no leader, so no command works there. `raft doctor` on its host says why."}

  - name: all that can go wrong
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="c"}', values: 0x20}
      - {series: 'raft_halted_total{job="raft", instance="b", node_id="n2"}', values: 1x20}
      - {series: 'raft_leader_known{job="raft", instance="b", node_id="n2"}', values: 0x20}
      - {series: 'raft_replication_lag{job="raft", instance="a", node_id="n1", peer_id="n2"}', values: 50000x20}
      - {series: 'raft_replication_failed_heartbeats_total{job="raft", instance="a", node_id="n1", peer_id="n3"}', values: 0+9x20}
      - {series: 'raft_unplanned_elections_total{job="raft", instance="a", node_id="n1"}', values: 0+1x20}
      - {series: 'raft_store_room_bytes{job="raft", instance="a", node_id="n1"}', values: 1088741824-1000000x20}
      - {series: 'raft_store_room_bytes{job="raft", instance="b", node_id="n2"}', values: 52428800x20}
      - {series: 'raft_commit_time_seconds_bucket{job="raft", instance="a", node_id="n1", le="1"}', values: 0+30x20}
      - {series: 'raft_commit_time_seconds_bucket{job="raft", instance="a", node_id="n1", le="5"}', values: 0+60x20}
      - {series: 'raft_commit_time_seconds_bucket{job="raft", instance="a", node_id="n1", le="+Inf"}', values: 0+60x20}
      - {series: 'raft_snapshot_failed_total{job="raft", instance="a", node_id="n1"}', values: _x10 1x10}
      - {series: 'raft_voter_replaced_total{job="raft", instance="a", node_id="n1"}', values: 1x65 2x10}
      - {series: 'raft_replica_diverged_total{job="raft", instance="a", node_id="n1", peer_id="n3"}', values: _x10 1x10}
      - {series: 'raft_fsm_results_differ{job="raft", instance="a", node_id="n1"}', values: 0x10 1x10}
      - {series: 'raft_certificate_seconds_left{job="raft", instance="a", node_id="n1"}', values: 86400x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: raft}
            exp_annotations: {summary: "Cluster raft has no leader, so no command works. `raft doctor` says why."}
      - {eval_time: 15m, alertname: RaftServerWithoutLeader, exp_alerts: []}
      - eval_time: 15m
        alertname: RaftSlowCommits
        exp_alerts:
          - exp_labels: {severity: warning, job: raft}
            exp_annotations: {summary: "In cluster raft one commit in a hundred takes more than a second. `raft ping` says where."}
      - eval_time: 15m
        alertname: RaftSnapshotFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1}
            exp_annotations: {summary: "n1 could not take a snapshot, so its log grows. `raft doctor` says why."}
      - eval_time: 70m
        alertname: RaftVoterLostData
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1}
            exp_annotations: {summary: "n1 has met a voter that lost its data, and does not count its vote. `raft doctor` names it."}
      - eval_time: 15m
        alertname: RaftResultsDiffer
        exp_alerts:
          - exp_labels: {severity: critical, job: raft, instance: a, node_id: n1}
            exp_annotations: {summary: "n1 has seen two results of one command. `raft doctor` names the entry."}
      - eval_time: 15m
        alertname: RaftStatesDiffer
        exp_alerts:
          - exp_labels: {severity: critical, job: raft, instance: a, node_id: n1, peer_id: n3}
            exp_annotations: {summary: "n3 differs from another server. `raft doctor` says what to do."}
      - eval_time: 15m
        alertname: RaftServerDown
        exp_alerts:
          - exp_labels: {severity: critical, job: raft, instance: c}
            exp_annotations: {summary: "The server at c is down. Its log says why. Mend it before the next one fails."}
          - exp_labels: {severity: critical, job: raft, instance: b, node_id: n2}
            exp_annotations: {summary: "The server at b is down. Its log says why. Mend it before the next one fails."}
      - eval_time: 15m
        alertname: RaftManyElections
        exp_alerts:
          - exp_labels: {severity: warning, job: raft}
            exp_annotations: {summary: "Cluster raft elects leaders again and again. Look for a slow disk or a bad network."}
      - eval_time: 15m
        alertname: RaftPeerBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1, peer_id: n2}
            exp_annotations: {summary: "n2 does not answer the leader, or lacks many entries."}
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1, peer_id: n3}
            exp_annotations: {summary: "n3 does not answer the leader, or lacks many entries."}
      - eval_time: 15m
        alertname: RaftDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1}
            exp_annotations: {summary: "n1 has 1GiB left on its disk. Make room."}
          - exp_labels: {severity: warning, job: raft, instance: b, node_id: n2}
            exp_annotations: {summary: "n2 has 50MiB left on its disk. Make room."}
      - eval_time: 15m
        alertname: RaftCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, job: raft, instance: a, node_id: n1}
            exp_annotations: {summary: "A certificate, authority or revocation list of n1 or its clients ends in 1d 0h 0m 0s. `raft doctor` says which."}

  - name: writes stop although there is a leader, and later no server answers
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="a"}', values: 1x10 0x20}
      - {series: 'raft_takes_writes{job="raft", instance="a", node_id="n1"}', values: 1 0 1 1 1 0x5}
      - {series: 'raft_takes_writes{job="raft", instance="b", node_id="n2"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftNoWrites, exp_alerts: []}
      - {eval_time: 4m, alertname: RaftNoWrites, exp_alerts: []}
      - eval_time: 7m
        alertname: RaftNoWrites
        exp_alerts: &no_writes
          - exp_labels: {severity: critical, job: raft}
            exp_annotations: {summary: "Cluster raft takes no writes. `raft doctor` says why."}
      - {eval_time: 25m, alertname: RaftNoWrites, exp_alerts: *no_writes}

  - name: one cluster has an old backup, one has none, and one a new one
    interval: 4m
    input_series:
      - {series: 'raft_backup_age_seconds{job="old"}', values: 0+240x410}
      - {series: 'raft_term{job="never"}', values: 1x410}
      - {series: 'raft_term{job="new"}', values: 1x410}
      - {series: 'raft_backup_age_seconds{job="new"}', values: 60x410}
    alert_rule_test:
      - {eval_time: 25h, alertname: RaftBackupOld, exp_alerts: []}
      - eval_time: 27h
        alertname: RaftBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: old}
            exp_annotations: {summary: "Cluster old has had no backup for 26 hours. Check the job that runs `raft backup`."}
          - exp_labels: {severity: warning, job: never}
            exp_annotations: {summary: "Cluster never has had no backup for 26 hours. Check the job that runs `raft backup`."}

  - name: a deployment and its rollback, with one pause; beside it an idle cluster of one
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="a"}', values: 1x30}
      - {series: 'raft_takes_writes{job="raft", instance="a"}', values: 1 1 0 1 1 0 1x24}
      - {series: 'raft_voters{job="raft", instance="a"}', values: 3x30}
      - {series: 'raft_ready{job="raft", instance="a"}', values: 1 1 0 1 1 0 1x24}
      - {series: 'raft_failure_tolerance{job="raft", instance="a"}', values: 1 0x6 1x22}
      - {series: 'raft_faults{job="raft", instance="a"}', values: 0 1x11 0x17}
      - {series: 'raft_term{job="raft", instance="a"}', values: 1+1x8 9x21}
      - {series: 'raft_unplanned_elections_total{job="raft", instance="a"}', values: 1x30}
      - {series: 'raft_takes_writes{job="one"}', values: 1x30}
      - {series: 'raft_voters{job="one"}', values: 1x30}
      - {series: 'raft_failure_tolerance{job="one"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: []}

  - name: all targets vanish
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="a"}', values: 1x3 stale}
      - {series: 'raft_takes_writes{job="raft", instance="a"}', values: 1x3 stale}
    alert_rule_test:
      - {eval_time: 3m, alertname: RaftNoWrites, exp_alerts: []}
      - {eval_time: 6m, alertname: RaftNoWrites, exp_alerts: *no_writes}

  - name: the leader cannot be scraped, and later its follower knows no leader and has lost writes
    interval: 1m
    input_series:
      - {series: 'up{job="raft", instance="a"}', values: 0x10}
      - {series: 'up{job="raft", instance="b"}', values: 1x10}
      - {series: 'raft_role{job="raft", instance="b"}', values: 0x10}
      - {series: 'raft_ready{job="raft", instance="b"}', values: 1x5 0x4}
      - {series: 'raft_lost_writes{job="raft", instance="b"}', values: 0x5 1x4}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftNoWrites, exp_alerts: []}
      - {eval_time: 5m, alertname: RaftWritesLost, exp_alerts: []}
      - {eval_time: 8m, alertname: RaftNoWrites, exp_alerts: *no_writes}
      - eval_time: 6m
        alertname: RaftWritesLost
        exp_alerts:
          - exp_labels: {severity: critical, job: raft}
            exp_annotations: {summary: "Cluster raft has lost acknowledged writes. Delete no folder. `raft doctor` says which server has them."}
