rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: of a hundred gradients two are too stale; in another training one of two hundred is
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_max_staleness_steps{namespace="ml",training="a",server="0"}', values: 8x60}
      - {series: 'paceline_server_max_staleness_steps{namespace="ml",training="a",server="1"}', values: 8x60}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="stale"}', values: 0+2x60}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="a",server="0"}', values: 0+100x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_max_staleness_steps{namespace="ml",training="b",server="0"}', values: 8x60}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="b",server="0",worker="1",reason="stale"}', values: 0+1x60}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="b",server="0"}', values: 0+200x60}
    alert_rule_test:
      - {eval_time: 10m, alertname: PacelineStalenessHigh, exp_alerts: []}
      - eval_time: 11m
        alertname: PacelineStalenessHigh
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: 2% of the gradients of ml/a are rejected as too stale (maxStaleness is 8).
              description: >-
                `paceline top a -n ml` shows whose gradients are stale. If it is one worker, that worker is slow; if it
                is all of them, maxStaleness is too small for this many workers.
              runbook_url: docs/runbooks/PacelineStalenessHigh.md

  - name: just below, and in Synchronous, where gradients are rejected for other reasons only
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="stale"}', values: 0+0.99x60}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="a",server="0"}', values: 0+100x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="b",server="0",worker="1",reason="duplicate"}', values: 0+5x60}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="b",server="0"}', values: 0+100x60}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineStalenessHigh, exp_alerts: []}

  - name: backup workers, where a quarter of the gradients is left out on purpose
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_max_staleness_steps{namespace="ml",training="a",server="0"}', values: 0x60}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="stale"}', values: 0+25x60}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="a",server="0"}', values: 0+100x60}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineStalenessHigh, exp_alerts: []}

  - name: the training finishes after 20 minutes, and its pods stay
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x40 1x20}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="stale"}', values: 0+20x40 800x20}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="a",server="0"}', values: 0+100x40 4000x20}
    alert_rule_test:
      - {eval_time: 20m30s, alertname: PacelineStalenessHigh, exp_alerts: []}
