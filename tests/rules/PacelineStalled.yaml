rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: no step from 20 minutes on; another training continues
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x80}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0+30x40 1200x40}
      - {series: 'paceline_worker_last_step_timestamp_seconds{namespace="ml",training="a",worker="0"}', values: 0+30x40 1199x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x80}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="b"}', values: 0+30x80}
    alert_rule_test:
      - {eval_time: 24m, alertname: PacelineStalled, exp_alerts: []}
      - {eval_time: 25m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 26m
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 6m 0s (limit 5m 0s)."
              description: &first >-
                `paceline top a -n ml` shows which worker is behind and what it is doing. Check `kubectl logs` of that
                worker and of server 0 for the cause.
              runbook_url: &page docs/runbooks/PacelineStalled.md

  - name: a step takes 120 s, so 20 minutes without one are usual, also long after the last measured step
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x160}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0+30x80 2400x80}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="a",worker="0",phase="forward"}', values: 0+20x80 1600x80}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="a",worker="0",phase="wait"}', values: 0+10x80 800x80}
      - {series: 'paceline_worker_steps_total{namespace="ml",training="a",worker="0"}', values: 0+0.25x80 20x80}
    alert_rule_test:
      - {eval_time: 60m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 61m
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 21m 0s (limit 20m 0s)."
              description: *first
              runbook_url: *page

  - name: the 99th percentile of the latency is 50 s, so 500 s without a step are usual
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x120}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0+30x60 1800x60}
      - {series: 'paceline_worker_gradient_latency_seconds_bucket{namespace="ml",training="a",worker="0",le="30"}', values: 0+97x60 5820x60}
      - {series: 'paceline_worker_gradient_latency_seconds_bucket{namespace="ml",training="a",worker="0",le="60"}', values: 0+100x60 6000x60}
      - {series: 'paceline_worker_gradient_latency_seconds_bucket{namespace="ml",training="a",worker="0",le="+Inf"}', values: 0+100x60 6000x60}
    alert_rule_test:
      - {eval_time: 38m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 39m
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 9m 0s (limit 8m 20s)."
              description: *first
              runbook_url: *page

  - name: a restart after 20 minutes of steps, and no step after it; a quarter of an hour is allowed for
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x39 0x3 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Restarting"}', values: 0x39 1x3 0x60}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0+30x39 1170x63}
    alert_rule_test:
      - {eval_time: 26m, alertname: PacelineStalled, exp_alerts: []}
      - {eval_time: 36m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 38m
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 18m 30s (limit 5m 0s)."
              description: *first
              runbook_url: *page

  - name: not one step since the pods run, which they do from the second minute on
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x3 0x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 0x3 1x60}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0x63}
    alert_rule_test:
      - {eval_time: 16m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 17m30s
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 15m 0s (limit 5m 0s)."
              description: *first
              runbook_url: *page

  - name: the operator cannot ask the training, but the workers make steps
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x80}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 60x80}
      - {series: 'paceline_worker_last_step_timestamp_seconds{namespace="ml",training="a",worker="1"}', values: 0+30x80}
    alert_rule_test:
      - {eval_time: 30m, alertname: PacelineStalled, exp_alerts: []}

  - name: finished, failed and suspended trainings make no steps, nor does one that was deleted
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x40 1x40}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="a"}', values: 0+30x40 1200x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x40 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Failed"}', values: 0x40 1x40}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="b"}', values: 0+30x40 1200x40}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Running"}', values: 1x40 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Suspended"}', values: 0x40 1x40}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="c"}', values: 0+30x40 1200x40}
      - {series: 'paceline_training_phase{namespace="ml",training="d",phase="Running"}', values: 1x46 stale}
      - {series: 'paceline_training_last_step_timestamp_seconds{namespace="ml",training="d"}', values: 0+30x40 1200x5 stale}
    alert_rule_test:
      - {eval_time: 26m, alertname: PacelineStalled, exp_alerts: []}
      - {eval_time: 35m, alertname: PacelineStalled, exp_alerts: []}

  - name: an observed job, which no operator reports, makes no step from 20 minutes on
    interval: 30s
    input_series:
      - {series: 'paceline_server_connected_workers{namespace="ml",training="a"}', values: 2x200}
      - {series: 'paceline_worker_last_step_timestamp_seconds{namespace="ml",training="a",worker="0"}', values: 0+30x40 1200x160}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineStalled, exp_alerts: []}
      - eval_time: 26m
        alertname: PacelineStalled
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: "ml/a is running, but has not completed a step for 6m 0s (limit 5m 0s)."
              description: *first
              runbook_url: *page

  - name: a command that is not measured has its own warning
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="NotMeasured"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineStalled, exp_alerts: []}
