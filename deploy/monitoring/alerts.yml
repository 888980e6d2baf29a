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

  - name: coterie-work
    rules:
      - alert: CoterieConsumerLag
        expr: max by (job, group, topic) (coterie_group_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} is over five minutes behind on {{ $labels.topic }}."
          description: "A handler is slow, or keeps failing. Run `coterie topics APP`."
      - alert: CoterieDeadLetters
        expr: sum by (job, group) (increase(coterie_events_total{event="dead"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has new dead letters."
          description: "They wait until you replay or drop them. Run `coterie doctor APP`."
      - alert: CoterieEventsLost
        expr: sum by (job, group) (increase(coterie_events_total{event="lost"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Retention deleted events before {{ $labels.group }} handled them."
          description: "Raise the topic's retention, or speed up the handler. Run `coterie topics APP`."
      - alert: CoterieWorkflowsParked
        expr: max by (job) (coterie_workflows_parked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has parked workflow runs: {{ $value }}."
          description: "They wait until you retry or cancel them. Run `coterie doctor APP`."
      - alert: CoterieWorkWaiting
        expr: max by (job) (coterie_oldest_wait_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Work of {{ $labels.job }} has waited for {{ $value | humanizeDuration }}."
          description: "The wait uses no attempts, so it does not end by itself. Run `coterie doctor APP`."
      - alert: CoterieOutboxBehind
        expr: max by (job, database) (coterie_outbox_age_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The outbox of {{ $labels.database }} has a row that is {{ $value | humanizeDuration }} old."
          description: "Its task, signal or event has not reached the engine. Run `coterie doctor APP`."
      - alert: CoterieActorsParked
        expr: sum by (job, actor) (increase(coterie_actor_events_total{event="parked"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} has parked a reminder or a message."
          description: "It waits until you resume or cancel it. Run `coterie doctor APP`."
      - alert: CoterieTransactionsInDoubt
        expr: max by (job) (coterie_transactions_in_doubt) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has transactions in doubt."
          description: "They hold locks in their databases. Run `coterie data in-doubt APP`."

  - name: coterie-nodes
    rules:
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
      - alert: CoterieNodesSuspected
        expr: max by (job) (coterie_detection_suspects) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Some nodes of {{ $labels.job }} get no response from others."
          description: "Check the network between them. Run `coterie doctor APP`."
      - alert: CoterieReplicaBehind
        expr: max by (job, map) (coterie_replication_lag_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Changes of {{ $labels.map }} have waited {{ $value | humanizeDuration }} for the engine."
          description: "Keep the disks of the nodes until they are delivered. Run `coterie maps copies APP`."
      - alert: CoterieReplicaDiskFailing
        expr: coterie_replication_disk_failing > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its eventual and causal maps."
          description: "Free some space, or repair the disk. Run `coterie doctor APP`."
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
        expr: |
          sum by (job, instance) (increase(coterie_log_dropped_total[10m])) > 0
          or sum by (job, instance) (increase(coterie_metric_overflows_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines or metric labels."
          description: "Check the log sink, and look for metrics with the label value _other."
