# Prometheus alert rules. docs/metrics.md describes them, and tests/alerts.yml tests them.
groups:
  - name: flotilla
    rules:
      - alert: FlotillaNodeDown
        expr: up{job=~".*flotilla.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot reach {{ $labels.instance }}."
          runbook_url: docs/runbook.md#a-node-has-died

      - alert: FlotillaNodeLost
        expr: max by (job) (flotilla_nodes{state="lost"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A region has lost {{ $value }} of its nodes."
          runbook_url: docs/runbook.md#a-node-has-died

      - alert: FlotillaNoLeader
        expr: flotilla_group_state{stat="leader"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so it accepts no joins."
          runbook_url: docs/runbook.md#no-leader-or-no-lease

      - alert: FlotillaNoLease
        expr: flotilla_lease_held == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no lease, so its clients move to other nodes if they can."
          runbook_url: docs/runbook.md#no-leader-or-no-lease

      - alert: FlotillaRelayLinkDown
        expr: flotilla_relay_links_down > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} exchanges no media with {{ $value }} of the other nodes."
          runbook_url: docs/runbook.md#a-relay-is-down-or-loses-packets

      - alert: FlotillaRelayLoss
        expr: |
          rate(flotilla_hop_packets_lost_total{hop="relay"}[5m])
          / rate(flotilla_hop_packets_total{hop="relay"}[5m]) > 0.02
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The relays into {{ $labels.instance }} lose {{ $value | humanizePercentage }} of their packets."
          runbook_url: docs/runbook.md#a-relay-is-down-or-loses-packets

      - alert: FlotillaManyBadClientHops
        expr: |
          (sum by (job, instance) (rate(flotilla_hop_seconds_total{hop!="relay", symptom!="none"}[5m])) >= 5)
          / sum by (job, instance) (rate(flotilla_hop_seconds_total{hop!="relay"}[5m])) > 0.3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the uplinks and downlinks of {{ $labels.instance }} are bad."
          runbook_url: docs/runbook.md#many-clients-of-a-node-have-bad-hops

      - alert: FlotillaJoinsFail
        expr: |
          (sum by (job, instance) (increase(livekit_participant_join_total{state="signal_failed"}[5m])) >= 5)
          / sum by (job, instance) (increase(livekit_participant_join_total{state=~"signal_failed|signal_connected"}[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanizePercentage }} of the joins with a server error."
          runbook_url: docs/runbook.md#joins-fail

      - alert: FlotillaClientsDoNotConnect
        expr: |
          (sum by (job, instance) (increase(livekit_participant_join_total{state="rtc_failure"}[5m])) >= 5)
          / sum by (job, instance) (increase(livekit_participant_join_total{state=~"rtc_failure|rtc_success"}[5m])) > 0.2
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the clients that join {{ $labels.instance }} reach no media port."
          runbook_url: docs/runbook.md#clients-join-but-do-not-connect

      - alert: FlotillaSlowDisk
        expr: flotilla_fsync_seconds > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A disk write of {{ $labels.instance }} takes {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#a-disk-is-slow

      - alert: FlotillaNodeFull
        expr: max by (job, instance) (flotilla_pressure_by_cause_percent{cause!~"disk|log|packet_loss|udp_port"}) >= 70
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes no new rooms, because its load gives a pressure of {{ $value }}%."
          runbook_url: docs/runbook.md#a-node-is-full

      # A fault's figure stays at 70 for at least a minute after it ends. So this also covers a fault that keeps returning.
      - alert: FlotillaNodeSick
        expr: flotilla_pressure_by_cause_percent{cause=~"disk|log|packet_loss|udp_port"} >= 70
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a lasting or repeated fault: {{ $labels.cause }}."
          runbook_url: docs/runbook.md#a-node-is-sick

      - alert: FlotillaRoomsPaused
        expr: max_over_time(flotilla_rooms_paused[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} was overloaded, and has paused the media of {{ $value }} of its rooms."
          runbook_url: docs/runbook.md#rooms-are-paused

      # `node_region` is an optional target label. Without it, each job counts as one region.
      - alert: FlotillaNoSpareNode
        expr: |
          sum by (job, node_region, cause) (flotilla_pressure_by_cause_percent{cause=~"media|memory"})
          / (count by (job, node_region, cause) (flotilla_pressure_by_cause_percent) - 1 > 0) >= 90
          or
          sum by (job, node_region, cause) (flotilla_pressure_by_cause_percent{cause=~"cpu_limit|limits"})
          / (count by (job, node_region, cause) (flotilla_pressure_by_cause_percent) - 1 > 0) >= 70
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one node would raise the pressure of a region's other nodes to {{ $value | humanize }}% ({{ $labels.cause }})."
          runbook_url: docs/runbook.md#a-region-has-no-spare-node

      - alert: FlotillaWebhookBacklog
        expr: max by (job) (flotilla_webhook_outbox{stat="oldest_seconds"}) > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A webhook event has waited for {{ $value | humanizeDuration }}."
          runbook_url: docs/runbook.md#webhooks-are-not-delivered

      - alert: FlotillaRecordingDiskLow
        expr: predict_linear(flotilla_recording_disk_bytes{stat="spare"}[30m], 4 * 3600) < 100e6
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The recordings of {{ $labels.instance }} will have no disk space within four hours."
          runbook_url: docs/runbook.md#the-disk-of-the-recordings-fills

      - alert: FlotillaPanic
        expr: increase(flotilla_session_panics_total[15m]) + increase(flotilla_shard_panics_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A session or a media engine of {{ $labels.instance }} has panicked."
          runbook_url: docs/runbook.md#a-node-reports-a-panic

      - alert: FlotillaRegionSilent
        expr: max by (job, region) (flotilla_region_state{stat="silent"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Another region gets no answer from region {{ $labels.region }}."
          runbook_url: docs/runbook.md#a-region-is-silent-or-has-no-backup

      - alert: FlotillaRegionWithoutBackup
        expr: |
          min by (job, region) (
            flotilla_region_state{stat="backed_up"}
            and ignoring (stat) flotilla_region_state{stat="serving"} == 1
            and on (job, instance) count by (job, instance) (flotilla_region_state{stat="serving"}) > 1
          ) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The loss of region {{ $labels.region }} would end its calls."
          runbook_url: docs/runbook.md#a-region-is-silent-or-has-no-backup

      - alert: FlotillaHistoryFailing
        expr: flotilla_history_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write, copy or erase its history."
          runbook_url: docs/runbook.md#the-history-falls-behind-or-evicts

      - alert: FlotillaHistoryEvicting
        expr: increase(flotilla_history_sessions_evicted_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} deletes calls before the end of their retention."
          runbook_url: docs/runbook.md#the-history-falls-behind-or-evicts

      - alert: FlotillaCertificateOrderFailing
        expr: max without (cause) (flotilla_acme_failed_orders) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gets no certificate, or no renewal."
          runbook_url: docs/runbook.md#a-certificate-order-fails

      - alert: FlotillaBackupTooOld
        expr: flotilla_backup_age_seconds > 1.5 * flotilla_backup_interval_seconds + 120
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The newest scheduled backup of {{ $labels.instance }} is too old."
          runbook_url: docs/runbook.md#the-newest-backup-is-too-old
