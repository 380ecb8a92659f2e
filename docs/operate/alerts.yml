# Alert rules for Prometheus. They expect one job per cluster, with "coordlib" in its name, and work with shards.
# Each runbook_url is a path in coordlib's repository. Prefix it with the URL of your copy.
groups:
  - name: coordlib
    rules:
      - alert: CoordlibNotScraped
        expr: max by (job) (up{job=~".*coordlib.*"}) == 0 or absent(coordlib_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot reach any member. Either they are all down, or the token is wrong."
          runbook_url: docs/operate/incidents.md#there-is-no-leader

      - alert: CoordlibNoLeader
        expr: coordlib_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader. Writes and locks do not work there."
          runbook_url: docs/operate/incidents.md#there-is-no-leader

      - alert: CoordlibNodeDown
        expr: coordlib_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The node of {{ $labels.instance }} has stopped or hangs."
          runbook_url: docs/operate/incidents.md#a-member-is-down

      - alert: CoordlibMemberDown
        expr: min by (job, member) (coordlib_member_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} is down or cut off. The next failure may stop the cluster."
          runbook_url: docs/operate/incidents.md#a-member-is-down

      - alert: CoordlibMemberBehind
        expr: max by (job, shard) (coordlib_commit_index) - on (job, shard) group_right coordlib_applied_index > 1e6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} entries behind."
          runbook_url: docs/operate/incidents.md#a-member-is-behind

      - alert: CoordlibLeaderChangesOften
        expr: max by (job, shard) (increase(coordlib_leader_changes_total[15m])) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader is changing frequently. A disk, the network or a process is stalling."
          runbook_url: docs/operate/incidents.md#the-leader-changes-often

      - alert: CoordlibDiskSlow
        expr: histogram_quantile(0.99, rate(coordlib_disk_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes to the disk of {{ $labels.instance }} take up to {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/incidents.md#a-disk-is-slow

      - alert: CoordlibDiskNearlyFull
        expr: min without (shard) (coordlib_disk_free_bytes / coordlib_disk_size_bytes) < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free."
          runbook_url: docs/operate/incidents.md#a-disk-is-nearly-full

      - alert: CoordlibNoRoomForEvents
        expr: min without (shard) (coordlib_events_room_bytes) < 1e8
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has room for only {{ $value | humanize1024 }}B of events. At 0, appends are refused."
          runbook_url: docs/operate/incidents.md#appends-are-refused

      - alert: CoordlibEventsDamaged
        expr: coordlib_events_damaged_files > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot repair its damaged events."
          runbook_url: docs/operate/incidents.md#events-are-damaged

      # The limits include memory_room_bytes, the room for the state in the memory of the smallest member.
      - alert: CoordlibLimitNearlyReached
        expr: max by (job, limit) (coordlib_quota_used / coordlib_quota_limit) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.limit }} is in use. At the limit, calls are refused."
          runbook_url: docs/operate/incidents.md#a-limit-is-nearly-reached

      - alert: CoordlibTransactionUnfinished
        expr: max by (job) (coordlib_transactions_pending_oldest_seconds) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A committed transaction has been unfinished for {{ $value | humanizeDuration }}. It may keep rows locked."
          runbook_url: docs/operate/incidents.md#a-transaction-stays-unfinished

      - alert: CoordlibBranchInDoubt
        expr: coordlib_in_doubt_oldest_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot finish a prepared branch. It keeps its rows locked."
          runbook_url: docs/operate/incidents.md#a-transaction-stays-unfinished

      - alert: CoordlibBranchEndedByHand
        expr: max by (job) (coordlib_transactions_heuristic) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A branch is unverified after a failover, or was ended by hand. Its transaction may be only partly applied."
          runbook_url: docs/operate/incidents.md#a-branch-was-ended-by-hand

      - alert: CoordlibConsumerStuck
        expr: max by (job, kind, name) (coordlib_consumer_stuck) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.name }} is not making progress."
          runbook_url: docs/operate/incidents.md#a-consumer-is-stuck

      # The next four use min, because a process that is cut off reports what it last saw.
      - alert: CoordlibEventsParked
        expr: min by (job, group) (coordlib_consumer_group_parked_events) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} has set aside {{ $value }} events that kept failing."
          runbook_url: docs/operate/incidents.md#events-are-parked

      - alert: CoordlibStreamsHeld
        expr: min by (job, group) (coordlib_consumer_group_held_streams) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} has stopped {{ $value }} streams at an event that it cannot handle."
          runbook_url: docs/operate/incidents.md#events-are-parked

      - alert: CoordlibConsumerGroupBehind
        expr: min by (job, group) (coordlib_consumer_group_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} is {{ $value | humanizeDuration }} behind."
          runbook_url: docs/operate/incidents.md#a-consumer-is-behind

      - alert: CoordlibProjectionBehind
        expr: min by (job, projection) (coordlib_projection_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The projection {{ $labels.projection }} is {{ $value | humanizeDuration }} behind."
          runbook_url: docs/operate/incidents.md#a-consumer-is-behind

      - alert: CoordlibEtcdDown
        expr: min by (job, server) (coordlib_etcd_healthy) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "etcd at {{ $labels.server }} does not answer, or has an alarm."
          runbook_url: docs/operate/incidents.md#etcd-is-down-or-slow

      - alert: CoordlibEtcdSlow
        expr: rate(coordlib_etcd_request_seconds_total[5m]) / rate(coordlib_etcd_requests_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests from {{ $labels.instance }} to etcd take {{ $value | humanizeDuration }} on average."
          runbook_url: docs/operate/incidents.md#etcd-is-down-or-slow

      - alert: CoordlibEtcdNearlyFull
        expr: max by (job, server) (coordlib_etcd_size_bytes) > 1.5e9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "etcd at {{ $labels.server }} is near its default quota of 2 GiB."
          runbook_url: docs/operate/incidents.md#etcd-is-nearly-full
