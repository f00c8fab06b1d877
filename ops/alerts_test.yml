# promtool test rules ops/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: health
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_health{stream="s", consumer="denied", health="denied"}', values: '0 1x9' }
      - { series: 'kinesis_consumer_health{stream="s", consumer="stalled", health="stalled"}', values: '0 1x9' }
      - { series: 'kinesis_consumer_health{stream="s", consumer="short", health="stalled"}', values: '0 1 0x8' }
      - { series: 'kinesis_consumer_health{stream="s", consumer="well", health="ok"}', values: '1x10' }
    alert_rule_test:
      - eval_time: 1m
        alertname: KinesisConsumerDenied
      - eval_time: 2m
        alertname: KinesisConsumerDenied
        exp_alerts:
          - exp_labels: { severity: page, stream: s, consumer: denied }
            exp_annotations:
              summary: "denied cannot read s: a permission, a table, a stream or a key is missing, or a lease row is malformed"
              description: This needs an operator. /health on the instance and its log name the call that is denied.
      - eval_time: 2m
        alertname: KinesisConsumerStalled
      - eval_time: 3m
        alertname: KinesisConsumerStalled
        exp_alerts:
          - exp_labels: { severity: page, stream: s, consumer: stalled }
            exp_annotations:
              summary: stalled is stalled on s
              description: >-
                The sink or the lease table fails, reads have no answer, a record is stuck, or shards have no instance.
                /health on the instance says which.

  - name: sinks
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_sink_failing_seconds{stream="s", consumer="down"}', values: '0 55 0x8' }
      - { series: 'kinesis_consumer_sink_failing_seconds{stream="s", consumer="blip"}', values: '0 10 0x8' }
      - { series: 'kinesis_consumer_work_lag_seconds{stream="s", consumer="slow", shard="a"}', values: '0 600x9' }
      - { series: 'kinesis_consumer_work_lag_seconds{stream="s", consumer="blip", shard="a"}', values: '0 600 0x8' }
    alert_rule_test:
      - eval_time: 1m
        alertname: KinesisConsumerSinkFails
        exp_alerts:
          - exp_labels: { severity: page, stream: s, consumer: down }
            exp_annotations:
              summary: The sink of down fails every record of s
              description: /health on the instance has the reason, and says whether delivery is paused.
      - eval_time: 5m
        alertname: KinesisConsumerWorkBehind
      - eval_time: 6m
        alertname: KinesisConsumerWorkBehind
        exp_alerts:
          - exp_labels: { severity: ticket, stream: s, consumer: slow }
            exp_annotations:
              summary: slow has not settled a record of s from 10m 0s ago
              description: /health on the instance names a stall or a pause. Otherwise see docs/monitoring.md.

  - name: instances and leases
    interval: 1m
    input_series:
      - { series: 'up{job="kinesis-consumer", instance="a"}', values: '1 0x9' }
      - { series: 'up{job="kinesis-consumer", instance="b"}', values: '1x10' }
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="idle", instance="a"}', values: '2 0x9' }
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="idle", instance="b"}', values: '0x10' }
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="moved", instance="a"}', values: '2 0x9' }
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="moved", instance="b"}', values: '0 2x9' }
      - { series: 'kinesis_consumer_lease_changes_total{stream="s", consumer="loses", change="lost"}', values: '0+1x9' }
      - { series: 'kinesis_consumer_lease_changes_total{stream="s", consumer="deploys", change="handed_over"}', values: '0+1x9' }
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="gone", instance="a"}', values: '2 stale' }
      - { series: 'kinesis_consumer_lease_changes_total{stream="s", consumer="blind", change="given_up"}', values: '0+1x15' }
    promql_expr_test:
      - expr: count by (consumer) (ALERTS{alertname="KinesisConsumerCannotRead", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: '{consumer="blind"}', value: 1 }]
      - { expr: 'ALERTS{alertname="KinesisConsumerInstanceDown", alertstate="firing"}', eval_time: 1m }
      - expr: count by (instance) (ALERTS{alertname="KinesisConsumerInstanceDown", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]
      - expr: count by (consumer) (ALERTS{alertname="KinesisConsumerNobodyReads", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{consumer="idle"}', value: 1 }
          - { labels: '{consumer="gone"}', value: 1 }
      - expr: count by (consumer) (ALERTS{alertname="KinesisConsumerLosesLeases", alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{consumer="loses"}', value: 1 }]

  - name: records
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_errors_total{stream="s", consumer="lossy", class="loss"}', values: '0 0 1x8' }
      - { series: 'kinesis_consumer_errors_total{stream="s", consumer="back", class="loss"}', values: '_ _ 1x8' }
      - { series: 'kinesis_consumer_errors_total{stream="s", consumer="well", class="transient"}', values: '0+5x10' }
      - { series: 'kinesis_consumer_spent_total{stream="s", consumer="poisoned"}', values: '0 0 1x8' }
      - { series: 'kinesis_consumer_spent_total{stream="s", consumer="well"}', values: '0x10' }
      - { series: 'kinesis_consumer_spent_total{stream="s", consumer="early"}', values: '_ _ 500x8' }
    promql_expr_test:
      - expr: count by (alertname, consumer) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="KinesisConsumerRecordsLost", consumer="lossy"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerRecordsLost", consumer="back"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerRecordsGivenUp", consumer="poisoned"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerRecordsGivenUp", consumer="early"}', value: 1 }

  - name: an old failure, and later a failed scrape
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_errors_total{stream="s", consumer="c", class="loss"}', values: '0 1x58 stale 1x120' }
      - { series: 'kinesis_consumer_spent_total{stream="s", consumer="c"}', values: '0 1x58 stale 1x120' }
      - { series: 'kinesis_producer_failed_total{stream="s", kind="refused"}', values: '0 1x58 stale 1x120' }
      - { series: 'kinesis_producer_failed_total{stream="away", kind="refused"}', values: '0 1x58 stale _x40 1x80' }
    promql_expr_test:
      - { expr: 'count(ALERTS)', eval_time: 5m, exp_samples: [{ labels: '{}', value: 4 }] }
      - { expr: 'max_over_time(ALERTS[150m])', eval_time: 175m }

  - name: a restart, and as many failures as before
    interval: 1m
    input_series:
      - { series: 'kinesis_producer_failed_total{stream="s", kind="refused"}', values: '1x60 stale _x120 1x10' }
    promql_expr_test:
      - { expr: 'count(ALERTS)', eval_time: 185m, exp_samples: [{ labels: '{}', value: 1 }] }

  - name: the last instance is gone
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_leases_held{stream="s", consumer="gone"}', values: '2x5 stale' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples: [{ labels: '{alertname="KinesisConsumerNobodyReads"}', value: 1 }]

  - name: lag
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_lag_seconds{stream="s", consumer="slow", shard="1"}', values: '1000x30' }
      - { series: 'kinesis_consumer_lag_seconds{stream="s", consumer="slow", shard="2"}', values: '0x30' }
      - { series: 'kinesis_consumer_lag_seconds{stream="s", consumer="late", shard="1"}', values: '50000x30' }
      - { series: 'kinesis_consumer_lag_seconds{stream="s", consumer="catches-up", shard="1"}', values: '5000 1000 0x28' }
    promql_expr_test:
      - expr: count by (alertname, consumer) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="KinesisConsumerBehind", consumer="slow"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerBehind", consumer="late"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerNearRetention", consumer="late"}', value: 1 }

  - name: calls
    interval: 1m
    input_series:
      - { series: 'kinesis_consumer_reads_total{stream="s", consumer="crowded"}', values: '0+60x30' }
      - { series: 'kinesis_consumer_throttles_total{stream="s", consumer="crowded"}', values: '0+30x30' }
      - { series: 'kinesis_consumer_reads_total{stream="s", consumer="well"}', values: '0+60x30' }
      - { series: 'kinesis_consumer_throttles_total{stream="s", consumer="well"}', values: '0+3x30' }
      - { series: 'kinesis_consumer_store_call_seconds_bucket{stream="s", consumer="slow-table", call="renew", le="1"}', values: '0+1x30' }
      - { series: 'kinesis_consumer_store_call_seconds_bucket{stream="s", consumer="slow-table", call="renew", le="2.5"}', values: '0+20x30' }
      - { series: 'kinesis_consumer_store_call_seconds_bucket{stream="s", consumer="slow-table", call="renew", le="+Inf"}', values: '0+20x30' }
      - { series: 'kinesis_consumer_store_call_seconds_bucket{stream="s", consumer="well", call="renew", le="1"}', values: '0+20x30' }
      - { series: 'kinesis_consumer_store_call_seconds_bucket{stream="s", consumer="well", call="renew", le="+Inf"}', values: '0+20x30' }
      - { series: 'kinesis_consumer_store_call_seconds{stream="s", consumer="no-buckets", call="renew", quantile="0.9"}', values: '2x30' }
      - { series: 'kinesis_consumer_store_call_seconds{stream="s", consumer="quick", call="renew", quantile="0.9"}', values: '0.1x30' }
      - { series: 'kinesis_consumer_store_call_seconds{stream="s", consumer="quick", call="renew", quantile="0.99"}', values: '2x30' }
      - { series: 'kinesis_consumer_store_call_seconds{stream="s", consumer="quick", call="renew", outcome="error", quantile="0.9"}', values: '3x30' }
    promql_expr_test:
      - expr: count by (alertname, consumer) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="KinesisConsumerThrottled", consumer="crowded"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerStoreSlow", consumer="slow-table"}', value: 1 }
          - { labels: '{alertname="KinesisConsumerStoreSlow", consumer="no-buckets"}', value: 1 }

  - name: publishing
    interval: 1m
    input_series:
      - { series: 'kinesis_producer_failed_total{stream="fails", kind="gave_up"}', values: '0 0 3x28' }
      - { series: 'kinesis_producer_failed_total{stream="fails", kind="denied"}', values: '0x30' }
      - { series: 'kinesis_producer_in_flight{stream="stalled"}', values: '40x30' }
      - { series: 'kinesis_producer_records_total{stream="stalled"}', values: '0+100x5 500x25' }
      - { series: 'kinesis_producer_in_flight{stream="idle"}', values: '0x30' }
      - { series: 'kinesis_producer_records_total{stream="idle"}', values: '500x30' }
      - { series: 'kinesis_producer_records_total{stream="hot"}', values: '0+100x30' }
      - { series: 'kinesis_producer_throttles_total{stream="hot"}', values: '0+50x30' }
      - { series: 'kinesis_producer_in_flight{stream="well"}', values: '40x30' }
      - { series: 'kinesis_producer_records_total{stream="well"}', values: '0+100x30' }
      - { series: 'kinesis_producer_throttles_total{stream="well"}', values: '0+20x30' }
      - { series: 'kinesis_producer_waiting{stream="full"}', values: '1x30' }
      - { series: 'kinesis_producer_waiting{stream="well"}', values: '1 0x29' }
      - { series: 'kinesis_producer_records_total{stream="saturated"}', values: '0+100x30' }
      - { series: 'kinesis_producer_throttles_total{stream="saturated"}', values: '0+2x30' }
      - { series: 'kinesis_producer_oldest_seconds{stream="saturated"}', values: '3x12 0.5 3x16' }
      - { series: 'kinesis_producer_oldest_seconds{stream="well"}', values: '0.05x15 30 0.05x13' }
    promql_expr_test:
      - expr: count by (alertname, stream, kind) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="KinesisProducerRecordsFailed", stream="fails", kind="gave_up"}', value: 1 }
      - expr: count by (alertname, stream) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="KinesisProducerStalled", stream="stalled"}', value: 1 }
          - { labels: '{alertname="KinesisProducerThrottled", stream="hot"}', value: 1 }
          - { labels: '{alertname="KinesisProducerFull", stream="full"}', value: 1 }
          - { labels: '{alertname="KinesisProducerBehind", stream="saturated"}', value: 1 }
