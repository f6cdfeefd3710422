# Alerts for what raft.prometheus exports. One job, here "raft", scrapes the servers of one cluster.
# A deployment, an idle cluster and a cluster of one raise none of the alerts that read the nodes' own verdict.
groups:
  - name: raft
    rules:
      - alert: RaftNoWrites  # whatever the cause, even if every server is down, or every target has vanished
        # If only the leader cannot be scraped, and a follower is ready, RaftServerDown fires instead.
        expr: >
          (count by (job) (up{job="raft"}) or absent(up{job="raft"}))
          unless max by (job) (raft_takes_writes) == 1
          unless (min by (job) (up) == 0 and max by (job) (raft_ready) == 1 unless count by (job) (raft_role == 2))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} takes no writes. `raft doctor` says why."

      # These three read the nodes' own verdict, whatever the cause. The averages catch a fault that comes and goes.
      - alert: RaftServerNotReady
        expr: avg_over_time(raft_ready[2m]) <= 0.5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} is not ready, so requests may fail there. `raft doctor` on its host says why."

      - alert: RaftNeedsAttention  # one pause of a process is a finding for ten minutes
        expr: max by (job) (avg_over_time(raft_faults[2m])) >= 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} has a fault. `raft doctor` names it, on a host whose metric raft_faults is not 0."

      - alert: RaftNoSpareServer  # a cluster of one never has one
        expr: >
          sum by (job) (avg_over_time(raft_failure_tolerance[2m])) <= 0.5
          and max by (job) (max_over_time(raft_takes_writes[2m]) * raft_voters) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} may stop if one more server fails. `raft status` says why."

      - alert: RaftNoLeader
        expr: max by (job) (raft_leader_known) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} has no leader, so no command works. `raft doctor` says why."

      - alert: RaftServerWithoutLeader  # it is cut off, waits for `raft add`, or was removed and still runs
        expr: raft_leader_known == 0 and on (job) raft_leader_known == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} knows no leader, so no command works there. `raft doctor` on its host says why."

      - alert: RaftServerDown  # `raft serve` ends when its node halts; a web server with a node inside goes on
        expr: up{job="raft"} == 0 or raft_halted_total > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} is down. Its log says why. Mend it before the next one fails."

      - alert: RaftManyElections  # the handovers of a restart or a deployment do not count
        expr: sum by (job) (increase(raft_unplanned_elections_total[15m])) > 3.5
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} elects leaders again and again. Look for a slow disk or a bad network."

      - alert: RaftPeerBehind
        expr: raft_replication_lag > 10000 or rate(raft_replication_failed_heartbeats_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer_id }} does not answer the leader, or lacks many entries."

      - alert: RaftDiskNearlyFull  # the leader refuses commands below 16 MiB (low_water_bytes); a small disk is fine while it does not fill
        expr: >
          raft_store_room_bytes < 1e8
          or raft_store_room_bytes < 2e9 and predict_linear(raft_store_room_bytes[6h], 86400) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} has {{ $value | humanize1024 }}B left on its disk. Make room."

      - alert: RaftSlowCommits
        expr: histogram_quantile(0.99, sum by (job, le) (rate(raft_commit_time_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "In cluster {{ $labels.job }} one commit in a hundred takes more than a second. `raft ping` says where."

      # These counters appear with their first event, which `increase` would miss. Each alert lasts an hour.
      - alert: RaftSnapshotFailed
        expr: raft_snapshot_failed_total unless raft_snapshot_failed_total == raft_snapshot_failed_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} could not take a snapshot, so its log grows. `raft doctor` says why."

      - alert: RaftVoterLostData
        expr: raft_voter_replaced_total unless raft_voter_replaced_total == raft_voter_replaced_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} has met a voter that lost its data, and does not count its vote. `raft doctor` names it."

      - alert: RaftStatesDiffer
        expr: raft_replica_diverged_total unless raft_replica_diverged_total == raft_replica_diverged_total offset 1h
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.peer_id }} differs from another server. `raft doctor` says what to do."

      - alert: RaftWritesLost
        expr: max by (job) (raft_lost_writes) > 0
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} has lost acknowledged writes. Delete no folder. `raft doctor` says which server has them."

      - alert: RaftResultsDiffer
        expr: raft_fsm_results_differ > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} has seen two results of one command. `raft doctor` names the entry."

      - alert: RaftBackupOld  # for daily backups; a new cluster has 26 hours for its first
        expr: >
          min by (job) (raft_backup_age_seconds) > 26 * 3600
          or count by (job) (raft_term and raft_term offset 26h) unless count by (job) (raft_backup_age_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} has had no backup for 26 hours. Check the job that runs `raft backup`."

      - alert: RaftCertificateEnds
        expr: raft_certificate_seconds_left < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate, authority or revocation list of {{ $labels.node_id }} or its clients ends in {{ $value | humanizeDuration }}. `raft doctor` says which."
