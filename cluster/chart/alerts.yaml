# Prometheus alerting rules for lockring. They assume that the scrape job of the nodes is named
# `lockring`. Each alert has a section in docs/operations/alerts.md.
groups:
  - name: lockring
    rules:
      - alert: LockringNodeDown
        expr: up{job="lockring"} == 0
        for: 2m
        annotations:
          summary: "Prometheus cannot scrape lockring node {{ $labels.instance }}"
          action: "Check that the node is running and reachable. If its disk or host is lost, replace the node."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringnodedown
      # A pod without an IP address is no scrape target, so it has no `up` series. If no node reports
      # the size of the cluster, the number of targets in the last hour takes its place.
      - alert: LockringNodeMissing
        expr: >-
          absent(up{job="lockring"}) or count(up{job="lockring"}) <
          (max(lockring_members{job="lockring"}) or max_over_time(count(up{job="lockring"})[1h:1m]))
        for: 5m
        annotations:
          summary: "Some or all lockring nodes are not among the scrape targets of Prometheus"
          action: "Look for pods that are Pending or missing. If all nodes are running, check the scrape configuration."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringnodemissing
      - alert: LockringNodeNotReady
        expr: lockring_ready{job="lockring"} == 0
        for: 2m
        annotations:
          summary: "Node {{ $labels.instance }} is running but cannot serve requests"
          action: "Request /readyz from the node to see the reason. If the node has lost its data and the other nodes have a quorum, replace it."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringnodenotready
      - alert: LockringNoLeader
        expr: sum(lockring_is_leader{job="lockring"}) == 0
        for: 30s
        annotations:
          summary: "The lockring cluster has no leader with a quorum and cannot grant locks"
          action: "Start the nodes that are down and check the network between them. If a majority is permanently lost, follow the disaster recovery procedure."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringnoleader
      - alert: LockringStatesDiffer
        expr: lockring_diverged_replicas{job="lockring"} > 0
        annotations:
          summary: "The state of node {{ $labels.instance }} differs from that of {{ $value }} other nodes"
          action: "The node that diverged from the majority stops automatically. Save its logs and data, check its disk and memory, then replace it."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringstatesdiffer
      - alert: LockringInvariantViolated
        expr: increase(lockring_invariant_violations_total{job="lockring"}[1h]) > 0
        annotations:
          summary: "The state machine on node {{ $labels.instance }} detected an invariant violation"
          action: "The cause is a bug in lockring or corrupted memory. Save the logs of all nodes, take a backup and follow the runbook."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringinvariantviolated
      - alert: LockringDiskAlmostFull
        expr: lockring_disk_free_bytes{job="lockring"} < 1e9
        for: 5m
        annotations:
          summary: "Node {{ $labels.instance }} has less than 1 GB of free disk space"
          action: "Free disk space, but do not delete files in the data directory. A node stops when its disk is full."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringdiskalmostfull
      - alert: LockringDiskHangs
        expr: lockring_disk_stalled_seconds{job="lockring"} >= 2
        annotations:
          summary: "A disk write on node {{ $labels.instance }} has been stalled for {{ $value }} s"
          action: "Check the disk. The cluster has reduced fault tolerance until the disk recovers."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringdiskhangs
      - alert: LockringDiskSlow
        expr: histogram_quantile(0.5, rate(lockring_wal_fsync_duration_seconds_bucket{job="lockring"}[5m])) > 0.1
        for: 10m
        annotations:
          summary: "The median fsync latency of node {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Check whether the volume is throttled. If a majority of the nodes is this slow, every acquire is slow too."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringdiskslow
      - alert: LockringClockWrong
        expr: abs(lockring_clock_offset_seconds{job="lockring"}) >= 2
        for: 10m
        annotations:
          summary: "The clock of node {{ $labels.instance }} differs from the majority's by {{ $value | humanizeDuration }}"
          action: "Check the time synchronization of all nodes. Leases are not affected."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringclockwrong
      - alert: LockringHistoryStopped
        expr: lockring_history_up{job="lockring"} == 0
        for: 10m
        annotations:
          summary: "The event history on node {{ $labels.instance }} stopped after an error"
          action: "Read the node's log and free disk space if necessary. The history restarts automatically. Locks are not affected."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringhistorystopped
      - alert: LockringManyElections
        expr: lockring_term{job="lockring"} - min_over_time((lockring_term{job="lockring"} > 0)[10m:1m]) > 5
        annotations:
          summary: "Node {{ $labels.instance }} saw more than five leader elections in 10 minutes"
          action: "Check the network between the nodes, and whether their processes are paused or starved of CPU."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringmanyelections
      - alert: LockringStateAlmostFull
        expr: lockring_stored_bytes{job="lockring"} > 0.8 * lockring_stored_limit_bytes{job="lockring"}
        for: 5m
        annotations:
          summary: "Sessions, locks and rings use more than 80% of their memory limit on node {{ $labels.instance }}"
          action: "At the limit, the cluster rejects acquire requests. Use lockring_token_stored_bytes to find the access token that stores the most, or give the nodes more memory and raise stored_mib_max in [limits]."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringstatealmostfull
      - alert: LockringTokenStateAlmostFull
        expr: lockring_token_stored_bytes{job="lockring"} > 0.8 * lockring_token_stored_limit_bytes{job="lockring"}
        for: 5m
        annotations:
          summary: "Access token `{{ $labels.token }}` uses more than 80% of its stored_mib_max quota"
          action: "At the quota, the cluster rejects acquire requests with this access token. Look for locks that never expire, or raise the quota."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringtokenstatealmostfull
      - alert: LockringTokenAtLimit
        expr: rate(lockring_token_refusals_total{job="lockring"}[3m]) + rate(lockring_token_closed_connections_total{job="lockring"}[3m]) > 0
        for: 5m
        annotations:
          summary: "Node {{ $labels.instance }} has been rejecting requests or closing connections of access token `{{ $labels.token }}` for 5 minutes"
          action: "Find the application that uses this access token. The errors that it receives identify the limit. Clients with other access tokens are largely unaffected."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringtokenatlimit
      - alert: LockringRedisScriptRefused
        expr: increase(lockring_redis_refused_scripts_total{job="lockring"}[5m]) > 0
        annotations:
          summary: "Node {{ $labels.instance }} rejected or delayed a request from a Redis client"
          action: "If a renewal was affected, the lock can expire while its holder is still working. The node's log identifies the lock, the client and the cause."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringredisscriptrefused
      - alert: LockringRingMemberStalled
        expr: max_over_time(lockring_stalled_members{job="lockring"}[5m]) > 0 and lockring_is_leader == 1
        annotations:
          summary: "A ring member did not take over or hand off slots within 10 seconds, so the keys in those slots were unavailable"
          action: "Run `lockring ring show` to find the stalled member, then read that member's log."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringringmemberstalled
      - alert: LockringCertificateExpires
        expr: lockring_certificate_remaining_seconds{job="lockring"} < 14 * 86400
        annotations:
          summary: "The certificate of node {{ $labels.instance }} or of its CA expires in {{ $value | humanizeDuration }}"
          action: "Renew the certificate or replace the CA. Nodes reload certificates without a restart."
          runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringcertificateexpires
