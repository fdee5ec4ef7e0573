# Alerting rules for Nightjar. Add them to prometheus.yml:
#
#   rule_files:
#     - nightjar.rules.yml
#
# The scrape job must be named nightjar. Each `runbook` annotation refers to a section of the manual.
groups:
  # One rule for each built-in alert, with the same severity. Every node reports the cluster-wide alerts, so those rules
  # aggregate by job. nightjar_alert_subjects adds the bridge or listener label. The rules fall back to nightjar_alerts for
  # a node's own certificate.
  - name: nightjar-headline
    rules:
      - alert: NightjarNotWritable
        expr: nightjar_alerts{alert="not_durable"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal"
          description: "Publishers receive no acknowledgements. The usual cause is a full disk."
          runbook: docs/alerts.md#not_durable
      - alert: NightjarOutOfTouch
        expr: nightjar_alerts{alert="not_acknowledging"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no quorum"
          description: "The node cannot acknowledge messages. Check for failed nodes, a network partition or replication lag."
          runbook: docs/alerts.md#not_acknowledging
      - alert: NightjarNotReady
        expr: nightjar_alerts{alert="not_serving"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not serving clients"
          description: "No listener is open, or the event loops have stalled. `curl http://{{ $labels.instance }}/readyz` shows the cause."
          runbook: docs/alerts.md#not_serving
      - alert: NightjarShardsWithoutLeader
        expr: max by (job) (nightjar_alerts{alert="shard_without_leader"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shards in {{ $labels.job }} have no leader"
          description: "Writes to these shards are not acknowledged. An election takes about two seconds, so a majority of voters is probably unavailable."
          runbook: docs/alerts.md#shard_without_leader
      - alert: NightjarNodesDown
        expr: max by (job) (nightjar_alerts{alert="node_missing"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nodes down in {{ $labels.job }}: {{ $value }}"
          description: "Fault tolerance is reduced. `nightjar ctl cluster status` lists the nodes. Replace or remove any node that is permanently lost."
          runbook: docs/alerts.md#node_missing
      - alert: NightjarCertificateExpired
        expr: >-
          nightjar_alert_subjects{alert="certificate_expired"} > 0
          or on (job, instance) nightjar_alerts{alert="certificate_expired"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A certificate {{ with $labels.listener }}of listener {{ . }} {{ end }}on {{ $labels.instance }} has expired"
          description: "Peers that verify the certificate cannot connect. `nightjar ctl status` identifies the certificate."
          runbook: docs/alerts.md#certificate_expired
      - alert: NightjarLimitReached
        expr: nightjar_alerts{alert="limit_reached"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached a limit and is rejecting requests"
          description: "`nightjar ctl status` names the setting."
          runbook: docs/alerts.md#limit_reached
      - alert: NightjarDiskLow
        expr: nightjar_alerts{alert="disk_filling"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk on {{ $labels.instance }} has less than 1 GiB free or will be full within a day"
          description: "When the disk is full, QoS 1 and 2 messages are not acknowledged."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarCertificateExpires
        expr: >-
          nightjar_alert_subjects{alert="certificate_expiring"} > 0
          or on (job, instance) nightjar_alerts{alert="certificate_expiring"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A certificate {{ with $labels.listener }}of listener {{ . }} {{ end }}on {{ $labels.instance }} expires soon"
          description: "Less than a quarter of its lifetime and less than 14 days remain. `nightjar ctl status` names the listener, bridge or node."
          runbook: docs/alerts.md#certificate_expiring
      - alert: NightjarCredentialsStale
        expr: nightjar_alerts{alert="credentials_stale"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its certificates, token keys or watched configuration files"
          description: "The previous files remain in use. `nightjar ctl status` shows the cause."
          runbook: docs/alerts.md#credentials_stale
      - alert: NightjarLoginServiceFailing
        expr: nightjar_alerts{alert="login_service_failing"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot check logins with its HTTP service, SQL database or LDAP directory"
          description: "New clients are refused, and connected ones keep their permissions. `nightjar ctl status` shows the cause."
          runbook: docs/alerts.md#login_service_failing
      - alert: NightjarRevocationList
        expr: nightjar_alerts{alert="revocation_list"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A certificate revocation list on {{ $labels.instance }} has expired or is from an unknown CA"
          description: "Revoked certificates may be accepted. `nightjar ctl status` names the listener."
          runbook: docs/alerts.md#revocation_list
      - alert: NightjarNodeRefused
        expr: nightjar_alerts{alert="node_refused"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected a node that tried to join"
          description: "The cluster may have fewer replicas than intended. `nightjar ctl status` names the node."
          runbook: docs/alerts.md#node_refused
      - alert: NightjarRestartPending
        expr: nightjar_alerts{alert="restart_pending"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs a restart to apply a setting"
          description: "The changed setting cannot be applied by a reload. `nightjar ctl status` names the setting."
          runbook: docs/alerts.md#restart_pending
      - alert: NightjarBackupFailed
        expr: nightjar_alerts{alert="backup_failed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups are failing on {{ $labels.instance }}"
          description: "The broker retries every minute. `nightjar ctl status` shows the cause."
          runbook: docs/alerts.md#backup_failed
      - alert: NightjarShardsWithoutReplica
        expr: max by (job) (nightjar_alerts{alert="shard_without_replica"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shards in {{ $labels.job }} are under-replicated"
          description: "Do not stop another node until all replicas have recovered. `nightjar ctl cluster status` lists the shards."
          runbook: docs/alerts.md#shard_without_replica
      - alert: NightjarNodeUnheard
        expr: max by (job) (nightjar_alerts{alert="node_unheard"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }} is not reporting its alerts"
          description: "The node is overloaded or its version is too old. Check `nightjar ctl nodes`."
          runbook: docs/alerts.md#node_unheard
      - alert: NightjarNodeDrained
        expr: max by (job) (nightjar_alerts{alert="node_drained"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }} is drained"
          description: "The node accepts no clients until you resume it."
          runbook: docs/alerts.md#node_drained
      - alert: NightjarBridgeAway
        expr: >-
          nightjar_alert_subjects{alert="bridge_down"} > 0
          or on (job, instance) nightjar_alerts{alert="bridge_down"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} on {{ $labels.instance }} is disconnected"
          description: "Outgoing messages are queued on disk. `nightjar ctl bridge show {{ $labels.bridge }}` shows the cause."
          runbook: docs/alerts.md#bridge_down
      - alert: NightjarBridgeNowhere
        expr: >-
          max by (job, bridge) (nightjar_alert_subjects{alert="bridge_nowhere"}) > 0
          or on (job) max by (job) (nightjar_alerts{alert="bridge_nowhere"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} in {{ $labels.job }} is not running on any node"
          description: "The assigned node may be down, or the bridge may be missing from its configuration."
          runbook: docs/alerts.md#bridge_nowhere
      - alert: NightjarBridgeMissing
        expr: max by (job) (nightjar_alerts{alert="bridge_missing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A bridge has a queue but is not configured in {{ $labels.job }}"
          description: "Restore, rename or remove the bridge."
          runbook: docs/alerts.md#bridge_missing
      - alert: NightjarQueueFilling
        expr: max by (job) (nightjar_alerts{alert="queue_filling"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A queue is nearly full in {{ $labels.job }}"
          description: "Check its consumer, or raise its limit."
          runbook: docs/alerts.md#queue_filling
      - alert: NightjarDeadLetters
        expr: max by (job) (nightjar_alerts{alert="dead_letters"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Dead letters are waiting in {{ $labels.job }}"
          description: "Fix the cause and replay them, or discard them."
          runbook: docs/alerts.md#dead_letters
      - alert: NightjarDeliveryStopped
        expr: max by (job) (nightjar_alerts{alert="delivery_stopped"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An edit has stopped the messages for a bridge or subscriber in {{ $labels.job }}"
          description: "If the edit is a mistake, correct it now. `nightjar ctl status` names the destination."
          runbook: docs/alerts.md#delivery_stopped
      - alert: NightjarStreamReaderWaiting
        expr: max by (job) (nightjar_alerts{alert="stream_reader_waiting"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A stream reader waits for a lost permission in {{ $labels.job }}"
          description: "Restore the permission within an hour, or the reader skips messages."
          runbook: docs/alerts.md#stream_reader_waiting
      - alert: NightjarStreamReaderSkipped
        expr: max by (job) (nightjar_alerts{alert="stream_reader_skipped"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A stream reader has skipped messages in {{ $labels.job }}"
          description: "The reader has lost a permission. `nightjar ctl status` gives the first skipped offset."
          runbook: docs/alerts.md#stream_reader_skipped
      - alert: NightjarStreamNotRecording
        expr: max by (job) (nightjar_alerts{alert="stream_not_recording"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A stream has stopped recording in {{ $labels.job }}"
          description: "Restore its configuration, stop or remove it, or finish the upgrade."
          runbook: docs/alerts.md#stream_not_recording
      - alert: NightjarStreamLimitLowered
        expr: max by (job) (nightjar_alerts{alert="stream_limit_lowered"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A lowered limit will delete messages of a stream in {{ $labels.job }}"
          description: "If the limit is a mistake, raise it within an hour of the change."
          runbook: docs/alerts.md#stream_limit_lowered
      - alert: NightjarStreamTrimmed
        expr: max by (job) (nightjar_alerts{alert="stream_trimmed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A stream replaces old messages for lack of disk space in {{ $labels.job }}"
          description: "Free some space, enlarge the disk, or lower the streams' max_bytes."
          runbook: docs/alerts.md#stream_trimmed
      - alert: NightjarStreamCutShort
        expr: max by (job) (nightjar_alerts{alert="stream_cut_short"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A stream keeps far less than its max_age in {{ $labels.job }}"
          description: "Raise max_bytes, or record the largest topics in a separate stream."
          runbook: docs/alerts.md#stream_cut_short
      - alert: NightjarDeadLettersEvicted
        expr: max by (job) (nightjar_alerts{alert="dead_letters_evicted"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Dead letters were evicted in {{ $labels.job }}"
          description: "Handle the remaining dead letters, and acknowledge the alert."
          runbook: docs/alerts.md#dead_letters_evicted
      - alert: NightjarDeadLetterLimitLowered
        expr: max by (job) (nightjar_alerts{alert="dead_letter_limit_lowered"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A lowered limit will delete dead letters in {{ $labels.job }}"
          description: "If the limit is a mistake, raise it within an hour of the change."
          runbook: docs/alerts.md#dead_letter_limit_lowered
      - alert: NightjarClockUntrusted
        expr: max by (job) (nightjar_alerts{alert="clock_untrusted"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock differs from the last trusted time in {{ $labels.job }}"
          description: "If the clock is wrong, correct it within the hour."
          runbook: docs/alerts.md#clock_untrusted
      - alert: NightjarBridgeRefused
        expr: >-
          nightjar_alert_subjects{alert="bridge_refused"} > 0
          or on (job, instance) nightjar_alerts{alert="bridge_refused"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} on {{ $labels.instance }} is not forwarding all messages"
          description: "The bridge's subscriptions or messages are being rejected. `nightjar ctl status` shows the details."
          runbook: docs/alerts.md#bridge_refused
      - alert: NightjarBridgeRemoteDropped
        expr: >-
          nightjar_alert_subjects{alert="bridge_remote_dropped"} > 0
          or on (job, instance) nightjar_alerts{alert="bridge_remote_dropped"} > 0
        labels: {severity: warning}
        annotations:
          summary: "The remote of bridge {{ $labels.bridge }} on {{ $labels.instance }} dropped messages during a catch-up"
          description: "Raise the remote's `max_queued_messages`, or lower the bridge's `catch_up_rate`."
          runbook: docs/alerts.md#bridge_remote_dropped
      - alert: NightjarSubscriberSlowsBridge
        expr: nightjar_alerts{alert="subscriber_slows_bridge"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A slow subscriber delays an incoming bridge on {{ $labels.instance }}"
          description: "`nightjar ctl status` names the subscriber and the bridge."
          runbook: docs/alerts.md#subscriber_slows_bridge
      - alert: NightjarPublishersWait
        expr: nightjar_alerts{alert="publishers_held_back"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is applying backpressure to publishers"
          description: "Messages are arriving faster than the store can write them."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarMemoryHigh
        expr: nightjar_alerts{alert="memory_high"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Memory use on {{ $labels.instance }} is near or above the high watermark"
          description: "New connections, subscriptions and retained topics are rejected."
          runbook: docs/alerts.md#memory_high
      - alert: NightjarQueueFull
        expr: max by (job) (nightjar_alerts{alert="queue_full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.job }} is losing messages because its queue is full"
          description: "`nightjar ctl status` names the client."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarClientLoses
        expr: max by (job) (nightjar_alerts{alert="messages_dropped"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is dropping messages for a client"
          description: "The client is a slow consumer, or the messages exceed its maximum packet size. `nightjar ctl status` names the client."
          runbook: docs/alerts.md#messages_dropped
      - alert: NightjarClientRefused
        expr: max by (job) (nightjar_alerts{alert="client_refused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is repeatedly rejecting a client's requests"
          description: "`nightjar ctl status` names the client, and `nightjar ctl explain CLIENT` shows the cause."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarClientTakenOver
        expr: max by (job) (nightjar_alerts{alert="client_taken_over"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Two clients of {{ $labels.job }} use the same client ID"
          description: "Each connection takes over the session and disconnects the other client. `nightjar ctl status` shows the client ID."
          runbook: docs/alerts.md#client_taken_over
      - alert: NightjarForeignPrefix
        expr: max by (job) (nightjar_alerts{alert="foreign_prefix"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.job }} uses a topic prefix of another broker"
          description: "The prefix has no effect here. `nightjar ctl status` names the client and the alternative."
          runbook: docs/alerts.md#foreign_prefix
      - alert: NightjarControlCharacter
        expr: max by (job) (nightjar_alerts{alert="control_character"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.job }} publishes control characters"
          description: "`nightjar ctl status` names the client and the topic."
          runbook: docs/alerts.md#control_character
      - alert: NightjarReloadFailed
        expr: max by (job) (nightjar_alerts{alert="reload_failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} could not apply a new configuration"
          description: "The node may also fail to restart. `nightjar ctl config diff` shows the error."
          runbook: docs/alerts.md#reload_failed
      - alert: NightjarConfigDrift
        expr: max by (job) (nightjar_alerts{alert="config_drift"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} have different configurations"
          description: "`nightjar ctl config diff` names the nodes and settings."
          runbook: docs/alerts.md#config_drift
      - alert: NightjarConfigNotApplied
        expr: max by (job) (nightjar_alerts{alert="config_not_applied"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An edited configuration file of {{ $labels.job }} is not in effect"
          description: "`nightjar ctl reload --dry-run` shows what a reload would change."
          runbook: docs/alerts.md#config_not_applied
      - alert: NightjarVariableIgnored
        expr: max by (job) (nightjar_alerts{alert="variable_ignored"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An environment variable of {{ $labels.job }} resembles a setting, but is ignored"
          description: "`nightjar ctl status` names the variable."
          runbook: docs/alerts.md#variable_ignored
      - alert: NightjarMountPointsNested
        expr: max by (job) (nightjar_alerts{alert="mount_points_nested"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "One tenant of {{ $labels.job }} can reach the topics of another"
          description: "`nightjar ctl status` names the two mount points."
          runbook: docs/alerts.md#mount_points_nested
      - alert: NightjarPresenceDiffers
        expr: max by (job) (nightjar_alerts{alert="presence_differs"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "sys.presence is enabled on only some nodes in {{ $labels.job }}"
          description: "Presence topics are incorrect for clients of the other nodes."
          runbook: docs/alerts.md#presence_differs
      - alert: NightjarWebhookFailing
        expr: nightjar_alerts{alert="webhook_failing"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot deliver alert notifications to a webhook"
          description: "`nightjar ctl alerts webhook` shows the error."
          runbook: docs/alerts.md#webhook_failing
      - alert: NightjarAcknowledgesEarly
        expr: nightjar_alerts{alert="acknowledged_early"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} acknowledges messages before they are on disk"
          description: "store.durability is not \"sync\", or the data directory is on tmpfs. Remove this rule if that is intentional."
          runbook: docs/alerts.md#acknowledged_early
  # Early warnings, and conditions that only Prometheus can detect.
  - name: nightjar
    rules:
      - alert: NightjarDown
        expr: up{job="nightjar"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          description: "The broker is down or unreachable."
          runbook: docs/alerts.md#node_missing
      - alert: NightjarRestarts
        expr: resets(nightjar_uptime_seconds[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted more than twice in an hour"
          description: "Check the last log entries before each restart for the cause."
          runbook: docs/troubleshooting.md#exit-codes
      - alert: NightjarStoreErrors
        expr: increase(nightjar_store_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has errors in its storage tables"
          description: "The broker retries and keeps the data in the journal until it succeeds. The log shows the disk error."
          runbook: docs/alerts.md#not_durable
      - alert: NightjarJournalNearBudget
        expr: nightjar_journal_bytes > 0.8 * nightjar_journal_budget_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The journal on {{ $labels.instance }} is near its size limit"
          description: "Above the limit, the broker applies backpressure to publishers. Checkpoints are lagging because the disk is slow or nearly full."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarDiskFills
        expr: predict_linear(nightjar_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk on {{ $labels.instance }} will be full within a day"
          description: "This estimate is based on the last six hours. Check nightjar_queue_bytes for a growing backlog."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarCheckpointsHeld
        expr: nightjar_store_checkpoint_held == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too little disk space for checkpoints"
          description: "The broker is applying backpressure to publishers. Free some disk space."
          runbook: docs/alerts.md#disk_filling
      - alert: NightjarSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(nightjar_journal_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk sync latency (p99) on {{ $labels.instance }} exceeds 0.5 s"
          description: "Slow syncs delay QoS 1 and 2 acknowledgements."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarSlowAcknowledgements
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(nightjar_ack_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Acknowledgement latency (p99) on {{ $labels.instance }} exceeds 1 s"
          description: "If syncs are fast (nightjar_journal_sync_seconds), the write load exceeds the disk's throughput."
          runbook: docs/alerts.md#publishers_held_back
      - alert: NightjarQueuesGrow
        expr: nightjar_queue_messages > 10000 and nightjar_queue_messages > 1.5 * (nightjar_queue_messages offset 1h)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The backlog on {{ $labels.instance }} has grown to {{ $value }} messages"
          description: "Queues grew by more than 50% in an hour. They use disk space, not memory. `nightjar ctl sessions list` shows the sessions."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarMessagesDropped
        expr: sum by (instance, reason) (rate(nightjar_messages_dropped_total{reason=~"slow|queue_full"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping messages: {{ $labels.reason }}"
          description: "Subscribers are not keeping up. `nightjar ctl clients show CLIENT` counts a client's dropped messages."
          runbook: docs/alerts.md#queue_full
      - alert: NightjarManyRefused
        expr: sum by (instance, reason) (rate(nightjar_refused_total{reason=~"credentials|takeover"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting many connections: {{ $labels.reason }}"
          description: "Check for password guessing, or for two devices with the same client ID. The log shows the addresses."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarLimitsMet
        expr: sum by (instance, reason) (rate(nightjar_refused_total{reason!~"credentials|takeover"}[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting many requests: {{ $labels.reason }}"
          description: "Clients keep reaching a configured limit. Raise the limit or reduce the load."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarManyDenied
        expr: sum by (instance, action) (rate(nightjar_denied_total[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Authorization often fails on {{ $labels.instance }}: {{ $labels.action }}"
          description: "The access rules are denying client requests. `nightjar ctl acl test` shows the rule and its line number."
          runbook: docs/alerts.md#client_refused
      - alert: NightjarMemoryNearMark
        expr: nightjar_memory_resident_bytes > 0.9 * nightjar_memory_mark_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Memory use on {{ $labels.instance }} exceeds 90% of the high watermark"
          description: "Above limits.memory_high_watermark, new connections, subscriptions and retained topics are rejected."
          runbook: docs/alerts.md#memory_high
      - alert: NightjarBridgeBehind
        expr: >-
          nightjar_bridge_oldest_waiting_seconds > 600
          unless on (job, instance, bridge) nightjar_bridge_state{state="elsewhere"} == 1
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} on {{ $labels.instance }} has a backlog older than ten minutes"
          description: "The remote broker is offline or slow, or the bridge is paused or catching up. `nightjar ctl bridge` shows the time remaining."
          runbook: docs/bridges-operating.md#a-message-did-not-arrive
      - alert: NightjarBridgeLoses
        expr: >-
          (increase(nightjar_bridge_dropped_total{reason!="expired"}[10m]) > 0
          or increase(nightjar_bridge_dead_letters_total[10m]) > 0)
          unless on (job, instance, bridge) nightjar_bridge_state{state="elsewhere"} == 1
        labels: {severity: warning}
        annotations:
          summary: "Bridge {{ $labels.bridge }} on {{ $labels.instance }} is losing messages: {{ $labels.reason }}"
          description: "`nightjar ctl bridge show {{ $labels.bridge }}` shows the counts, and the log shows the topics."
          runbook: docs/bridges-operating.md#a-message-did-not-arrive
      - alert: NightjarFollowsSlowly
        expr: nightjar_cluster_apply_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} Raft entries behind"
          description: "The node has received the entries, but its disk or CPU cannot apply them fast enough."
          runbook: docs/alerts.md#shard_without_replica
      - alert: NightjarForwardsSlowly
        expr: nightjar_cluster_forward_waiting_bytes > 8 * 1024 * 1024
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a backlog of {{ $value }} bytes for other nodes"
          description: "The cluster network or a receiving node is too slow for this node's publish rate."
          runbook: docs/cluster.md#limits
