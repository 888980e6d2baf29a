# Alert rules for Prometheus. After a change, run: promtool test rules alerts.test.yml
# In the commands, APP stands for your program, such as shop.py.
groups:
  # Multiwindow burn rates (The Site Reliability Workbook, chapter 5) of two objectives over 30 days:
  # 99.9 % of calls succeed (the budget is 0.001), and 99 % take at most 0.5 s (0.01). Change them to yours.
  - name: coterie-objectives
    rules:
      - record: service:coterie_call_errors:ratio_rate5m
        expr: |
          sum by (job, service) (rate(coterie_call_errors_total[5m]))
          / sum by (job, service) (rate(coterie_calls_total[5m]))
      - record: service:coterie_call_errors:ratio_rate30m
        expr: |
          sum by (job, service) (rate(coterie_call_errors_total[30m]))
          / sum by (job, service) (rate(coterie_calls_total[30m]))
      - record: service:coterie_call_errors:ratio_rate1h
        expr: |
          sum by (job, service) (rate(coterie_call_errors_total[1h]))
          / sum by (job, service) (rate(coterie_calls_total[1h]))
      - record: service:coterie_call_errors:ratio_rate6h
        expr: |
          sum by (job, service) (rate(coterie_call_errors_total[6h]))
          / sum by (job, service) (rate(coterie_calls_total[6h]))
      - record: service:coterie_slow_calls:ratio_rate5m
        expr: |
          1 - sum by (job, service) (rate(coterie_call_duration_seconds_bucket{le="0.5"}[5m]))
          / sum by (job, service) (rate(coterie_call_duration_seconds_count[5m]))
      - record: service:coterie_slow_calls:ratio_rate1h
        expr: |
          1 - sum by (job, service) (rate(coterie_call_duration_seconds_bucket{le="0.5"}[1h]))
          / sum by (job, service) (rate(coterie_call_duration_seconds_count[1h]))
      - alert: CoterieErrorBudgetFastBurn
        expr: |
          service:coterie_call_errors:ratio_rate1h > 14.4 * 0.001
          and service:coterie_call_errors:ratio_rate5m > 14.4 * 0.001
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} will use up its error budget within two days."
          description: "Run `coterie logs errors APP`."
      - alert: CoterieErrorBudgetSlowBurn
        expr: |
          service:coterie_call_errors:ratio_rate6h > 6 * 0.001
          and service:coterie_call_errors:ratio_rate30m > 6 * 0.001
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} will use up its error budget within five days."
          description: "Run `coterie logs errors APP`."
      - alert: CoterieLatencyBudgetBurn
        expr: |
          service:coterie_slow_calls:ratio_rate1h > 14.4 * 0.01
          and service:coterie_slow_calls:ratio_rate5m > 14.4 * 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Too many calls to {{ $labels.service }} are slow."
          description: "The console shows which method is slow."

  # What `coterie doctor` finds. Let the severity "critical" page. To ignore a check, add check!="NAME".
  - name: coterie-findings
    rules:
      - alert: CoterieUrgentFinding
        expr: max by (job, check) (coterie_findings{urgency="critical"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} needs you now: {{ $labels.check }}."
          description: "Run `coterie doctor APP`, which names the cause and what to do."
      - alert: CoterieFinding
        expr: max by (job, check) (coterie_findings{urgency="warning"}) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} needs you soon: {{ $labels.check }}."
          description: "Run `coterie doctor APP`, which names the cause and what to do."
      - alert: CoterieFindingsAbsent
        expr: max by (job) (last_over_time(coterie_node_ready[1d])) unless max by (job) (coterie_findings)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} reports the doctor's findings, so their alerts cannot fire."
          description: "Run `coterie doctor APP`."

  # What the doctor does not check, or cannot while no node reports.
  - name: coterie-nodes
    rules:
      - alert: CoterieEventsLost
        expr: sum by (job, group) (increase(coterie_events_total{event="lost"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Retention deleted events before {{ $labels.group }} handled them."
          description: "Raise the topic's retention, or speed up the handler. Run `coterie topics APP`."
      - alert: CoterieNodeDown
        expr: up == 0 and on (job, instance) last_over_time(coterie_node_ready[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "Run `coterie status APP`."
      - alert: CoterieNodeNotReady
        expr: coterie_node_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready for traffic."
          description: "Its /readyz says why. Run `coterie doctor APP`."
      - alert: CoterieLeaseLost
        expr: |
          increase(coterie_member_leases_lost_total[15m]) > 0
          or increase(coterie_lock_leases_lost_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost a lease, so other nodes may have taken over its work."
          description: "It was paused, or could not reach the engine. Run `coterie doctor APP`."
      - alert: CoterieEventLoopBlocked
        expr: rate(coterie_loop_lag_seconds_sum[5m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} is behind for over a fifth of the time."
          description: "Move blocking code to a thread, or add nodes. The console shows the lag."
      - alert: CoterieQueueSaturated
        expr: avg_over_time(coterie_saturation_ratio{queue!~"consumer|workflow_queue"}[5m]) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} {{ $labels.name }} on {{ $labels.instance }} is nearly full."
          description: "When it is full, work waits or is refused with Overloaded. Run `coterie doctor APP`."
      - alert: CoterieTelemetryDropped
        expr: sum by (job, instance) (increase(coterie_metric_overflows_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping metric labels."
          description: "Look for metrics with the label value _other."
