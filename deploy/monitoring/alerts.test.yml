# Unit tests of alerts.yml. Each has healthy series beside the bad ones, and lists all alerts that fire.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: errors burn the budget, and the page ends soon after they do
    interval: 1m
    input_series:
      - {series: 'coterie_calls_total{service="Fine"}', values: 0+1000x60}
      - {series: 'coterie_calls_total{service="Flaky"}', values: 0+1000x60}
      - {series: 'coterie_calls_total{service="Broken"}', values: 0+1000x60}
      - {series: 'coterie_call_errors_total{service="Fine"}', values: 0+2x60}
      - {series: 'coterie_call_errors_total{service="Flaky"}', values: 0+10x60}
      - {series: 'coterie_call_errors_total{service="Broken"}', values: 0+100x30 3000x30}
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CoterieErrorBudgetFastBurn", service="Broken"}', value: 1}
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CoterieErrorBudgetSlowBurn", service="Broken"}', value: 1}
          - {labels: '{alertname="CoterieErrorBudgetSlowBurn", service="Flaky"}', value: 1}

  - name: a short spike pages nobody
    interval: 1m
    input_series:
      - {series: 'coterie_calls_total{service="Shop"}', values: 0+1000x80}
      - {series: 'coterie_call_errors_total{service="Shop"}', values: 0x60 300x20}
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 64m
        exp_samples: []

  - name: slow calls
    interval: 1m
    input_series:
      - {series: 'coterie_call_duration_seconds_count{service="Fine"}', values: 0+100x10}
      - {series: 'coterie_call_duration_seconds_count{service="Slow"}', values: 0+100x10}
      - {series: 'coterie_call_duration_seconds_bucket{service="Fine", le="0.5"}', values: 0+95x10}
      - {series: 'coterie_call_duration_seconds_bucket{service="Slow", le="0.5"}', values: 0+70x10}
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CoterieLatencyBudgetBurn", service="Slow"}', value: 1}

  - name: lost events
    interval: 1m
    input_series:
      - {series: 'coterie_events_total{group="fine", event="handled"}', values: 0+9x30}
      - {series: 'coterie_events_total{group="late", event="lost"}', values: 0x5 70x25}
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="CoterieEventsLost", group="late"}', value: 1}

  - name: findings that last need a person, and so does their absence
    interval: 1m
    input_series:
      - {series: 'coterie_node_ready{job="fine"}', values: 1x20}
      - {series: 'coterie_findings{job="fine", check="backlog", urgency="warning"}', values: 1 1 0x20}
      - {series: 'coterie_findings{job="fine", check="node_restarted", urgency="healing"}', values: 1x20}
      - {series: 'coterie_findings{job="slow", check="backlog", urgency="warning"}', values: 1x20}
      - {series: 'coterie_findings{job="hung", check="threads_hung", urgency="critical"}', values: 1x20}
      - {series: 'coterie_node_ready{job="gone"}', values: 1 stale}
      - {series: 'coterie_findings{job="gone", check="backlog", urgency="warning"}', values: 0 stale}
    promql_expr_test:
      - expr: count by (alertname, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CoterieUrgentFinding", job="hung", severity="critical"}', value: 1}
      - expr: count by (alertname, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieUrgentFinding", job="hung", severity="critical"}', value: 1}
          - {labels: '{alertname="CoterieFinding", job="slow", severity="warning"}', value: 1}
          - {labels: '{alertname="CoterieFindingsAbsent", job="gone", severity="critical"}', value: 1}

  - name: nodes
    interval: 1m
    input_series:
      - {series: 'coterie_findings{instance="fine"}', values: 0x20}
      - {series: 'up{instance="fine"}', values: 1x20}
      - {series: 'up{instance="dead"}', values: 1 0x20}
      - {series: 'up{instance="another-program"}', values: 0x20}
      - {series: 'coterie_node_ready{instance="fine"}', values: 1x20}
      - {series: 'coterie_node_ready{instance="dead"}', values: 1 stale}
      - {series: 'coterie_node_ready{instance="cut-off"}', values: 0x20}
      - {series: 'coterie_member_leases_lost_total{instance="fine"}', values: 3x20}
      - {series: 'coterie_member_leases_lost_total{instance="cut-off"}', values: 0x5 1x15}
      - {series: 'coterie_lock_leases_lost_total{instance="busy"}', values: 0x5 1x15}
      - {series: 'coterie_loop_lag_seconds_sum{instance="fine"}', values: 0+1x20}
      - {series: 'coterie_loop_lag_seconds_sum{instance="busy"}', values: 0+30x20}
      - {series: 'coterie_saturation_ratio{instance="fine", queue="consumer"}', values: 1x20}
      - {series: 'coterie_saturation_ratio{instance="fine", queue="engine"}', values: 0.5x20}
      - {series: 'coterie_saturation_ratio{instance="busy", queue="engine"}', values: 0.95x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="CoterieNodeDown", instance="dead"}', value: 1}
          - {labels: '{alertname="CoterieNodeNotReady", instance="cut-off"}', value: 1}
          - {labels: '{alertname="CoterieLeaseLost", instance="cut-off"}', value: 1}
          - {labels: '{alertname="CoterieLeaseLost", instance="busy"}', value: 1}
          - {labels: '{alertname="CoterieEventLoopBlocked", instance="busy"}', value: 1}
          - {labels: '{alertname="CoterieQueueSaturated", instance="busy"}', value: 1}

  - name: dropped telemetry
    interval: 1m
    input_series:
      - {series: 'coterie_metric_overflows_total{instance="fine"}', values: 7x20}
      - {series: 'coterie_metric_overflows_total{instance="labels"}', values: 0+9x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="CoterieTelemetryDropped", instance="labels"}', value: 1}
