rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: nothing is scraped; a training of the same name in another namespace is
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="dev",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_connected_workers{namespace="dev",training="a",server="0"}', values: 2x60}
      - {series: 'paceline_worker_info{namespace="dev",training="a",worker="0"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 9m30s, alertname: PacelineMetricsMissing, exp_alerts: []}
      - eval_time: 10m
        alertname: PacelineMetricsMissing
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: >-
                ml/a is running, but Prometheus has no metrics from its servers or from its workers, so other alerts
                cannot fire.
              description: &first >-
                Look for this training's pods on the Prometheus Targets page. If they are missing, the
                PodMonitor (or the scrape configuration) does not select them; if they are down, a network policy may be
                blocking Prometheus (chart value `metrics.from`).
              runbook_url: &page docs/runbooks/PacelineMetricsMissing.md

  - name: of one training only servers are scraped, of another only workers
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_connected_workers{namespace="ml",training="a",server="0"}', values: 2x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_worker_info{namespace="ml",training="b",worker="0"}', values: 1x60}
    alert_rule_test:
      - eval_time: 12m
        alertname: PacelineMetricsMissing
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: >-
                ml/a is running, but Prometheus has no metrics from its servers or from its workers, so other alerts
                cannot fire.
              description: *first
              runbook_url: *page
          - exp_labels: {namespace: ml, training: b, severity: warning}
            exp_annotations:
              summary: >-
                ml/b is running, but Prometheus has no metrics from its servers or from its workers, so other alerts
                cannot fire.
              description: *first
              runbook_url: *page

  - name: at level Aggregated server 0 speaks for the workers
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_connected_workers{namespace="ml",training="a",server="0"}', values: 2x60}
      - {series: 'paceline_server_worker_gradient_latency_seconds{namespace="ml",training="a",server="0",worker="0",stat="mean"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: PacelineMetricsMissing, exp_alerts: []}

  - name: pending and finished trainings have no metrics
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 0x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x20 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Succeeded"}', values: 0x20 1x40}
      - {series: 'paceline_server_connected_workers{namespace="ml",training="b",server="0"}', values: 2x20 stale}
      - {series: 'paceline_worker_info{namespace="ml",training="b",worker="0"}', values: 1x20 stale}
    alert_rule_test:
      - {eval_time: 9m, alertname: PacelineMetricsMissing, exp_alerts: []}
      - {eval_time: 25m, alertname: PacelineMetricsMissing, exp_alerts: []}

  - name: a command that is not measured has its own warning
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="NotMeasured"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: PacelineMetricsMissing, exp_alerts: []}
