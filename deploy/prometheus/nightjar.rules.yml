# Alerts for Nightjar. In prometheus.yml:
#
#   rule_files:
#     - nightjar.rules.yml
#
# The job that asks the nodes is called nightjar, as in prometheus.yml beside this file. `runbook` names the part of the
# manual that says what to do.
groups:
  # What the headline shows: one alert for each kind, as bad as it is there. Each node tells of the whole cluster where the
  # summary names the job.
  - name: nightjar-headline
    rules:
      - alert: NightjarNotWritable
        expr: nightjar_alerts{alert="not_durable"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} acknowledges nothing"
          description: "The journal cannot be written: publishers wait. Most often the disk is full."
          runbook: docs/alerts.md#not_durable
      - alert: NightjarOutOfTouch
        expr: nightjar_alerts{alert="not_acknowledging"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is out of touch with its cluster"
          description: "It acknowledges nothing: too many nodes are down, or the network between them is, or it lags behind."
          runbook: docs/alerts.md#not_acknowledging
      - alert: NightjarNotReady
        expr: nightjar_alerts{alert="not_serving"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves no clients"
          description: "No listener is open, or its event loops stand still. `curl http://{{ $labels.instance }}/readyz` says which."
          runbook: docs/alerts.md#not_serving
      - alert: NightjarShardsWithoutLeader
        expr: max by (job) (nightjar_alerts{alert="shard_without_leader"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shards of {{ $labels.job }} have no leader"
          description: "What they keep is not acknowledged meanwhile. An election takes about two seconds; this is longer, so a majority of their voters is missing."
          runbook: docs/alerts.md#shard_without_leader
      - alert: NightjarNodesDown
        expr: max by (job) (nightjar_alerts{alert="node_missing"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} are down"
          description: "The others serve, but bear the loss of fewer. `nightjar ctl cluster status` tells which; one that is gone for good is replaced or leaves."
          runbook: docs/alerts.md#node_missing
      - alert: NightjarCertificateExpired
        expr: nightjar_alerts{alert="certificate_expired"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired"
          description: "Whoever checks it no longer connects. `nightjar ctl status` says which."
          runbook: docs/alerts.md#certificate_expired
      - alert: NightjarLimitReached
        expr: nightjar_alerts{alert="limit_reached"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A limit of {{ $labels.instance }} refuses what clients ask for"
          description: "`nightjar ctl status` names the setting."
          runbook: docs/alerts.md#limit_reached
      - alert: NightjarDiskLow
        expr: nightjar_alerts{alert="disk_filling"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 1 GiB left, or is full within a day"
          description: "When it is full, nothing is acknowledged at QoS 1 and 2."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarCertificateExpires
        expr: nightjar_alerts{alert="certificate_expiring"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon"
          description: "Less than a quarter of its lifetime and less than 14 days remain. `nightjar ctl status` names the listener, bridge or node."
          runbook: docs/alerts.md#certificate_expiring
      - alert: NightjarCredentialsStale
        expr: nightjar_alerts{alert="credentials_stale"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot refresh its certificates or token keys"
          description: "The previous ones stay in use. `nightjar ctl status` names the cause."
          runbook: docs/alerts.md#credentials_stale
      - alert: NightjarRevocationList
        expr: nightjar_alerts{alert="revocation_list"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A revocation list of {{ $labels.instance }} has ended, or is that of an unknown authority"
          description: "Certificates that are revoked may be let in. `nightjar ctl status` names the listener."
          runbook: docs/alerts.md#revocation_list
      - alert: NightjarNodeRefused
        expr: nightjar_alerts{alert="node_refused"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not let a node join"
          description: "The cluster has fewer copies than it seems. `nightjar ctl status` names the node."
          runbook: docs/alerts.md#node_refused
      - alert: NightjarRestartPending
        expr: nightjar_alerts{alert="restart_pending"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A setting of {{ $labels.instance }} waits for a restart"
          description: "It was reloaded, and is not in force. `nightjar ctl status` names it."
          runbook: docs/alerts.md#restart_pending
      - alert: NightjarBackupFailed
        expr: nightjar_alerts{alert="backup_failed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot make the backups that are due"
          description: "It is tried again every minute. `nightjar ctl status` says what is in the way."
          runbook: docs/alerts.md#backup_failed
      - alert: NightjarShardsWithoutReplica
        expr: max by (job) (nightjar_alerts{alert="shard_without_replica"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has fewer copies of its sessions than it should"
          description: "Stop no other node until all copies are back. `nightjar ctl cluster status` lists them."
          runbook: docs/alerts.md#shard_without_replica
      - alert: NightjarNodeUnheard
        expr: max by (job) (nightjar_alerts{alert="node_unheard"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} does not say what needs attention there"
          description: "It is too busy, or its program is too old. `nightjar ctl nodes` says which."
          runbook: docs/alerts.md#node_unheard
      - alert: NightjarNodeDrained
        expr: max by (job) (nightjar_alerts{alert="node_drained"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} is drained"
          description: "It takes no clients until it is resumed."
          runbook: docs/alerts.md#node_drained
      - alert: NightjarBridgeAway
        expr: nightjar_alerts{alert="bridge_down"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A bridge of {{ $labels.instance }} is not connected"
          description: "What is published for it waits on the disk. `nightjar ctl status` says which, and why."
          runbook: docs/alerts.md#bridge_down
      - alert: NightjarBridgeNowhere
        expr: max by (job) (nightjar_alerts{alert="bridge_nowhere"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No node of {{ $labels.job }} runs a bridge"
          description: "Each leaves it to another. The one that should may be down, or its configuration may lack the bridge."
          runbook: docs/alerts.md#bridge_nowhere
      - alert: NightjarBridgeRefused
        expr: nightjar_alerts{alert="bridge_refused"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A bridge of {{ $labels.instance }} does not carry all that it should"
          description: "Its subscriptions or its messages are refused. `nightjar ctl status` says which."
          runbook: docs/alerts.md#bridge_refused
      - alert: NightjarPublishersWait
        expr: nightjar_alerts{alert="publishers_held_back"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Publishers of {{ $labels.instance }} wait for the store"
          description: "It does not keep up with what is published."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarMemoryHigh
        expr: nightjar_alerts{alert="memory_high"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The memory of {{ $labels.instance }} is near or above its mark"
          description: "New connections, subscriptions and retained topics are refused."
          runbook: docs/alerts.md#memory_high
      - alert: NightjarQueueFull
        expr: max by (job) (nightjar_alerts{alert="queue_full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.job }} loses messages: its queue is full"
          description: "`nightjar ctl status` names it."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarClientLoses
        expr: max by (job) (nightjar_alerts{alert="messages_dropped"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages for a client of {{ $labels.job }} are dropped"
          description: "It is too slow for them, or they are too large for it. `nightjar ctl status` names it."
          runbook: docs/alerts.md#messages_dropped
      - alert: NightjarClientRefused
        expr: max by (job) (nightjar_alerts{alert="client_refused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses a client again and again"
          description: "`nightjar ctl status` names it, and `nightjar ctl explain CLIENT` says why."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarClientTakenOver
        expr: max by (job) (nightjar_alerts{alert="client_taken_over"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Two clients of {{ $labels.job }} use one client identifier"
          description: "They throw each other out. `nightjar ctl status` names it."
          runbook: docs/alerts.md#client_taken_over
      - alert: NightjarPresenceDiffers
        expr: max by (job) (nightjar_alerts{alert="presence_differs"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Only some nodes of {{ $labels.job }} have sys.presence"
          description: "The topics of the clients of the others are wrong."
          runbook: docs/alerts.md#presence_differs
      - alert: NightjarAcknowledgesEarly
        expr: nightjar_alerts{alert="acknowledged_early"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} acknowledges messages before they are on the disk"
          description: "store.durability is not \"sync\", or the data directory is on tmpfs. If that is what you want, remove this alert."
          runbook: docs/alerts.md#acknowledged_early
  # What only Prometheus can see, and what comes before a fault.
  - name: nightjar
    rules:
      - alert: NightjarDown
        expr: up{job="nightjar"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be asked"
          description: "The process is gone, or the network between it and Prometheus."
          runbook: docs/alerts.md#node_missing
      - alert: NightjarRestarts
        expr: resets(nightjar_uptime_seconds[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was started more than twice within an hour"
          description: "The end of the log before each start says why. Nothing acknowledged is lost by it."
          runbook: docs/troubleshooting.md#exit-codes
      - alert: NightjarStoreErrors
        expr: increase(nightjar_store_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The tables of {{ $labels.instance }} have errors"
          description: "They are tried again, and the journal keeps everything meanwhile. The log says what the disk said."
          runbook: docs/alerts.md#not_durable
      - alert: NightjarJournalNearBudget
        expr: nightjar_journal_bytes > 0.8 * nightjar_journal_budget_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The journal of {{ $labels.instance }} is near its budget"
          description: "Above it publishers are slowed down. Checkpoints do not keep up: a slow disk, or too little space on it."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarDiskFills
        expr: predict_linear(nightjar_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day"
          description: "At the pace of the last six hours. Queues hold what clients do not fetch: see nightjar_queue_bytes."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarCheckpointsHeld
        expr: nightjar_store_checkpoint_held == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too little disk space for checkpoints"
          description: "Publishers are slowed down meanwhile. Free some space on its disk."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(nightjar_journal_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of {{ $labels.instance }} take more than half a second"
          description: "Every acknowledgement of QoS 1 and 2 waits that long."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarSlowAcknowledgements
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(nightjar_ack_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Acknowledgements of {{ $labels.instance }} take more than a second"
          description: "If syncs are fast (nightjar_journal_sync_seconds), there is more to write than the disk takes."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarQueuesGrow
        expr: nightjar_queue_messages > 10000 and nightjar_queue_messages > 1.5 * (nightjar_queue_messages offset 1h)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The queues of {{ $labels.instance }} grow: {{ $value }} messages"
          description: "Half as many again within an hour. `nightjar ctl sessions list` tells whose they are; they cost disk space, not memory."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarMessagesDropped
        expr: sum by (instance, reason) (rate(nightjar_messages_dropped_total{reason=~"slow|queue_full"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops messages: {{ $labels.reason }}"
          description: "Receivers do not keep up. `nightjar ctl clients show CLIENT` tells what each one lost."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarManyRefused
        expr: sum by (instance, reason) (rate(nightjar_refused_total{reason=~"credentials|takeover"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses many: {{ $labels.reason }}"
          description: "Somebody guesses passwords, or two devices use one client identifier. The log names addresses."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarLimitsMet
        expr: sum by (instance, reason) (rate(nightjar_refused_total{reason!~"credentials|takeover"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses many: {{ $labels.reason }}"
          description: "A limit of the configuration is met all the time: it is too low, or somebody does too much."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarManyDenied
        expr: sum by (instance, action) (rate(nightjar_denied_total[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} try what they may not: {{ $labels.action }}"
          description: "The access rules and what devices do have parted. `nightjar ctl acl test` tells by which rule and line."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarMemoryNearMark
        expr: nightjar_memory_resident_bytes > 0.9 * nightjar_memory_mark_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near its memory mark"
          description: "Above limits.memory_high_watermark new connections, subscriptions and retained topics are refused."
          runbook: docs/alerts.md#memory_high
      - alert: NightjarBridgeBehind
        expr: nightjar_bridge_oldest_waiting_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: "Messages have waited for the bridge {{ $labels.bridge }} of {{ $labels.instance }} for more than ten minutes"
          description: "The remote is away or slow, or the bridge is paused."
          runbook: docs/bridges-operating.md#a-message-did-not-arrive
      - alert: NightjarBridgeLoses
        expr: increase(nightjar_bridge_dropped_total[10m]) > 0 or increase(nightjar_bridge_set_aside_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The bridge {{ $labels.bridge }} of {{ $labels.instance }} loses messages: {{ $labels.reason }}"
          description: "`nightjar ctl bridge show {{ $labels.bridge }}` counts them; the log names topics."
          runbook: docs/bridges-operating.md#a-message-did-not-arrive
      - alert: NightjarFollowsSlowly
        expr: nightjar_cluster_behind_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind"
          description: "They have come to it, and its disk or its cores do not keep up."
          runbook: docs/alerts.md#shard_without_replica
      - alert: NightjarForwardsSlowly
        expr: nightjar_cluster_forward_waiting_bytes > 8 * 1024 * 1024
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} bytes at {{ $labels.instance }} wait to be sent to other nodes"
          description: "The network between the nodes, or one of them, is too slow for what is published here."
          runbook: docs/cluster.md#limits
