# Alert rules for Prometheus: add this file to `rule_files`. They expect that a job named `warren` scrapes /metrics of
# every node, because only the leader of a queue or exchange reports it. Adapt the thresholds to your load.
groups:
  - name: warren-nodes
    rules:
      - alert: WarrenNodeDown
        expr: up{job="warren"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} does not respond
          description: Read its log. In a cluster, the other nodes serve the durable queues while they are a majority.

      - alert: WarrenMemoryAlarm
        expr: rabbitmq_alarms_memory_used_watermark == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} blocks publishers because memory is short
          description: Let consumers catch up, or raise memory.limit_bytes.

      - alert: WarrenDiskAlarm
        expr: rabbitmq_alarms_free_disk_space_watermark == 1
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} blocks publishers because disk space is short
          description: Add disk space, purge queues or shorten the retention of streams.

      - alert: WarrenDiskFillsUp
        expr: predict_linear(rabbitmq_disk_space_available_bytes[6h], 86400) < rabbitmq_disk_space_available_limit_bytes
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The disk of node {{ $labels.instance }} will be full within a day
          description: Look for growing queues, and for streams without a limit.

      - alert: WarrenStorageDamaged
        expr: warren_storage_damaged_places > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Stored data on node {{ $labels.instance }} is damaged and was not repaired
          description: Its log names the queues and the remedy. Check the disk.

      - alert: WarrenDiskLosesData
        expr: increase(warren_storage_damage_found_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: The disk of node {{ $labels.instance }} has lost data within the last day
          description: The node may have repaired it, but more damage is likely. Replace the disk.

      - alert: WarrenSlowDisk
        expr: histogram_quantile(0.99, rate(warren_log_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of node {{ $labels.instance }} is slow, and so are confirms
          description: Look for other users of the disk, or use a faster one.

      - alert: WarrenPartStopped
        expr: warren_stopped_parts > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A queue, group or task has stopped on node {{ $labels.instance }}
          description: Run `warren status` for the part and the reason. Export its transient messages, then restart the node.

      - alert: WarrenMajorityMissing
        expr: warren_alarms_majority_missing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} reaches no majority of its cluster
          description: Run `warren cluster status`. Start the missing nodes or repair the network.

      - alert: WarrenOldMessages
        expr: warren_oldest_message_age_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Messages on node {{ $labels.instance }} wait for more than ten minutes
          description: Run `warren list queues --sort -messages`. Add consumers.

      - alert: WarrenUndeliverableMessages
        expr: increase(warren_undeliverable_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} could not route or deliver confirmed messages
          description: Run `warren undeliverable list`. The log names each source, the reason and the remedy.

      - alert: WarrenUndeliverableMessagesDropped
        expr: increase(warren_undeliverable_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has dropped undeliverable messages
          description: The messages were transient, or the settings in [undeliverable] did not allow the broker to keep them.

  - name: warren-messages
    rules:
      - alert: WarrenTransactionsInDoubt
        expr: warren_half_messages{state="in_doubt"} > 0
        labels: {severity: critical}
        annotations:
          summary: Exchange {{ $labels.exchange }} in vhost {{ $labels.vhost }} has transactions in doubt
          description: Run `warren transactions list EXCHANGE --state in_doubt`. Commit or roll back each one.

      - alert: WarrenResolutionsFail
        expr: increase(warren_failed_resolutions_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Commits or rollbacks fail in exchange {{ $labels.exchange }} in vhost {{ $labels.vhost }}
          description: Their transactions are unknown or have the opposite outcome. Checks may be answered too early.

      - alert: WarrenShovelStalled
        expr: warren_shovel_stalled == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Shovel {{ $labels.shovel }} in vhost {{ $labels.vhost }} cannot move messages
          description: Run `warren list shovels` for the reason. The messages wait in the source.

      - alert: WarrenFederationLinkDown
        expr: rabbitmq_federation_links{status="error"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Federation links on {{ $labels.instance }} cannot connect
          description: Run `warren list federation-links` for the reason. The messages wait upstream.

      - alert: WarrenSequenceGap
        expr: warren_queue_sequence_missing > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Messages of a producer are missing in queue {{ $labels.queue }} in vhost {{ $labels.vhost }}
          description: Run `warren producers QUEUE`. Publish the missing numbers again, or forget the producer.

      - alert: WarrenInvalidSequenceHeaders
        expr: increase(warren_queue_sequence_invalid_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} cannot check some messages for duplicates
          description: Publishers must set x-producer-name (a string) and x-sequence-number (an integer).

      - alert: WarrenMessageGroupsStalled
        expr: warren_queue_message_groups_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} can park no more messages
          description: The command `warren why QUEUE` names the group with most of them. Repair its consumer, or move its messages.

      - alert: WarrenStreamMessagesMissed
        expr: increase(warren_stream_missed_messages_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A consumer of stream {{ $labels.queue }} in vhost {{ $labels.vhost }} has missed messages
          description: Retention deleted them first. The log names the consumer. Keep messages longer or consume faster.

      - alert: WarrenDelayedMessagesGrow
        expr: warren_delayed_messages > 100000 and warren_delayed_messages > 2 * (warren_delayed_messages offset 1h)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The delayed messages of exchange {{ $labels.exchange }} in vhost {{ $labels.vhost }} have doubled within an hour
          description: Run `warren delayed list EXCHANGE`. Look for wrong delays and for missing cancellations.

      # Several nodes can report the same finding.
      - alert: WarrenCriticalFinding
        expr: max by (job, kind) (warren_findings{severity="critical"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Warren reports a problem of the kind {{ $labels.kind }}
          description: Run `warren doctor`. It names the object, the evidence and the remedy.

      - alert: WarrenFinding
        expr: max by (job, kind) (warren_findings{severity="warning"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Warren reports a problem of the kind {{ $labels.kind }}
          description: Run `warren doctor`. It names the object, the evidence and the remedy.
