# Unit tests of the alert rules: `promtool test rules tests/alerts.yml`.
# In each test, the alert must fire for the job `flotilla-bad`, and for no other. A value lasts one minute.
rule_files: [../deploy/helm/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="flotilla-bad"}', values: 0+0x20 }
      - { series: 'up{job="flotilla-good"}', values: 1x20 }
      - { series: 'up{job="flotilla-brief"}', values: 1x14 0 1x4 }
    promql_expr_test:
      - expr: &firing count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNodeDown", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_nodes{job="flotilla-bad", state="lost"}', values: 1x20 }
      - { series: 'flotilla_nodes{job="flotilla-good", state="lost"}', values: 0+0x20 }
      - { series: 'flotilla_nodes{job="flotilla-brief", state="lost"}', values: 0+0x14 1 0+0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNodeLost", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_group_state{job="flotilla-bad", stat="leader"}', values: 0+0x20 }
      - { series: 'flotilla_group_state{job="flotilla-good", stat="leader"}', values: 2x20 }
      - { series: 'flotilla_group_state{job="flotilla-brief", stat="leader"}', values: 2x14 0 2x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNoLeader", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_lease_held{job="flotilla-bad"}', values: 0+0x20 }
      - { series: 'flotilla_lease_held{job="flotilla-good"}', values: 1x20 }
      - { series: 'flotilla_lease_held{job="flotilla-brief"}', values: 1x14 0 1x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNoLease", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_relay_links_down{job="flotilla-bad"}', values: 1x20 }
      - { series: 'flotilla_relay_links_down{job="flotilla-good"}', values: 0+0x20 }
      - { series: 'flotilla_relay_links_down{job="flotilla-brief"}', values: 0+0x14 1 0+0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRelayLinkDown", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_hop_packets_lost_total{job="flotilla-bad", hop="relay"}', values: 0+30x20 }
      - { series: 'flotilla_hop_packets_total{job="flotilla-bad", hop="relay"}', values: 0+1000x20 }
      - { series: 'flotilla_hop_packets_lost_total{job="flotilla-good", hop="relay"}', values: 0+10x20 }
      - { series: 'flotilla_hop_packets_total{job="flotilla-good", hop="relay"}', values: 0+1000x20 }
      - { series: 'flotilla_hop_packets_lost_total{job="flotilla-good", hop="uplink"}', values: 0+300x20 }
      - { series: 'flotilla_hop_packets_total{job="flotilla-good", hop="uplink"}', values: 0+1000x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRelayLoss", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_hop_seconds_total{job="flotilla-bad", hop="downlink", symptom="loss"}', values: 0+600x20 }
      - { series: 'flotilla_hop_seconds_total{job="flotilla-bad", hop="downlink", symptom="none"}', values: 0+600x20 }
      - { series: 'flotilla_hop_seconds_total{job="flotilla-good", hop="downlink", symptom="loss"}', values: 0+600x20 }
      - { series: 'flotilla_hop_seconds_total{job="flotilla-good", hop="downlink", symptom="none"}', values: 0+6000x20 }
      - { series: 'flotilla_hop_seconds_total{job="flotilla-quiet", hop="downlink", symptom="loss"}', values: 0+60x20 }
      - { series: 'flotilla_hop_seconds_total{job="flotilla-quiet", hop="downlink", symptom="none"}', values: 0+0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaManyBadClientHops", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'livekit_participant_join_total{job="flotilla-bad", state="signal_failed"}', values: 0+10x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-bad", state="signal_connected"}', values: 0+10x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-good", state="signal_failed"}', values: 0+2x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-good", state="signal_connected"}', values: 0+100x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-quiet", state="signal_failed"}', values: 0+0x9 1+0x10 }
      - { series: 'livekit_participant_join_total{job="flotilla-quiet", state="signal_connected"}', values: 0+0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaJoinsFail", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'livekit_participant_join_total{job="flotilla-bad", state="rtc_failure"}', values: 0+10x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-bad", state="rtc_success"}', values: 0+10x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-good", state="rtc_failure"}', values: 0+2x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-good", state="rtc_success"}', values: 0+100x20 }
      - { series: 'livekit_participant_join_total{job="flotilla-quiet", state="rtc_failure"}', values: 0+0x9 1+0x10 }
      - { series: 'livekit_participant_join_total{job="flotilla-quiet", state="rtc_success"}', values: 0+0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaClientsDoNotConnect", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_fsync_seconds{job="flotilla-bad"}', values: 0.2x20 }
      - { series: 'flotilla_fsync_seconds{job="flotilla-good"}', values: 0.01x20 }
      - { series: 'flotilla_fsync_seconds{job="flotilla-brief"}', values: 0.01x14 0.2 0.01x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaSlowDisk", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", cause="media"}', values: 70x12 10x7 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", cause="disk_space"}', values: 10x12 70x7 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", cause="media"}', values: 69x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-brief", cause="media"}', values: 60x14 90 60x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNodeFull", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", cause="disk"}', values: 100x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", cause="packet_loss"}', values: 70x13 100 70x5 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", cause="disk"}', values: 0+0x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-brief", cause="disk"}', values: 0+0x13 100 70 0+0x3 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNodeSick", job="flotilla-bad"}', value: 2 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_rooms_paused{job="flotilla-bad"}', values: 0+0x12 2 0+0x6 }
      - { series: 'flotilla_rooms_paused{job="flotilla-good"}', values: 0+0x20 }
      - { series: 'flotilla_rooms_paused{job="flotilla-earlier"}', values: 2x5 0+0x14 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRoomsPaused", job="flotilla-bad"}', value: 1 }]

  # It fires once for each of the three causes.
  - interval: 1m
    input_series:
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n1", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n2", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n3", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n1", cause="memory"}', values: 45x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n2", cause="memory"}', values: 45x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n1", cause="limits"}', values: 35x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-bad", instance="n2", cause="limits"}', values: 35x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n1", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n2", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n3", cause="media"}', values: 59x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n1", cause="limits"}', values: 35x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n2", cause="limits"}', values: 34x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n1", cause="sessions"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-good", instance="n2", cause="sessions"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-single", instance="n1", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-single", instance="n1", cause="limits"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-regions", instance="n1", node_region="fra", cause="media"}', values: 60x20 }
      - { series: 'flotilla_pressure_by_cause_percent{job="flotilla-regions", instance="n2", node_region="nyc", cause="media"}', values: 60x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaNoSpareNode", job="flotilla-bad"}', value: 3 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_webhook_outbox{job="flotilla-bad", stat="oldest_seconds"}', values: 600x20 }
      - { series: 'flotilla_webhook_outbox{job="flotilla-good", stat="oldest_seconds"}', values: 20x20 }
      - { series: 'flotilla_webhook_outbox{job="flotilla-brief", stat="oldest_seconds"}', values: 20x14 600 20x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaWebhookBacklog", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_recording_disk_bytes{job="flotilla-bad", stat="spare"}', values: 9000000000-100000000x20 }
      - { series: 'flotilla_recording_disk_bytes{job="flotilla-good", stat="spare"}', values: 9000000000-1000000x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRecordingDiskLow", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_session_panics_total{job="flotilla-bad"}', values: 0+0x20 }
      - { series: 'flotilla_shard_panics_total{job="flotilla-bad"}', values: 0+0x9 1+0x10 }
      - { series: 'flotilla_session_panics_total{job="flotilla-good"}', values: 0+0x20 }
      - { series: 'flotilla_shard_panics_total{job="flotilla-good"}', values: 3+0x9 0+0x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaPanic", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_region_state{job="flotilla-bad", region="fra", stat="silent"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-good", region="fra", stat="silent"}', values: 0+0x20 }
      - { series: 'flotilla_region_state{job="flotilla-brief", region="fra", stat="silent"}', values: 0+0x14 1 0+0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRegionSilent", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_region_state{job="flotilla-bad", region="fra", stat="backed_up"}', values: 0+0x20 }
      - { series: 'flotilla_region_state{job="flotilla-bad", region="fra", stat="serving"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-bad", region="nyc", stat="serving"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-good", region="fra", stat="backed_up"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-good", region="fra", stat="serving"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-good", region="nyc", stat="serving"}', values: 1x20 }
      - { series: 'flotilla_region_state{job="flotilla-single", region="fra", stat="backed_up"}', values: 0+0x20 }
      - { series: 'flotilla_region_state{job="flotilla-single", region="fra", stat="serving"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaRegionWithoutBackup", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_history_failing{job="flotilla-bad"}', values: 1x20 }
      - { series: 'flotilla_history_failing{job="flotilla-good"}', values: 0+0x20 }
      - { series: 'flotilla_history_failing{job="flotilla-brief"}', values: 0+0x13 1 1 0+0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaHistoryFailing", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_history_sessions_evicted_total{job="flotilla-bad"}', values: 0+0x9 200+0x10 }
      - { series: 'flotilla_history_sessions_evicted_total{job="flotilla-good"}', values: 200+0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaHistoryEvicting", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_acme_failed_orders{job="flotilla-bad", cause="challenge"}', values: 1x9 0x10 }
      - { series: 'flotilla_acme_failed_orders{job="flotilla-bad", cause="rate_limited"}', values: 0x9 4x10 }
      - { series: 'flotilla_acme_failed_orders{job="flotilla-brief", cause="unreachable"}', values: 0x12 1 2 2 0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaCertificateOrderFailing", job="flotilla-bad"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'flotilla_backup_age_seconds{job="flotilla-bad"}', values: 6000+60x20 }
      - { series: 'flotilla_backup_interval_seconds{job="flotilla-bad"}', values: 3600x20 }
      - { series: 'flotilla_backup_age_seconds{job="flotilla-good"}', values: 2700+60x20 }
      - { series: 'flotilla_backup_interval_seconds{job="flotilla-good"}', values: 3600x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="FlotillaBackupTooOld", job="flotilla-bad"}', value: 1 }]
