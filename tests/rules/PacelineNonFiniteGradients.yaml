rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: a worker finds NaN after 20 minutes, which makes its counter appear, and once more later
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x120}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="3",where="gradient"}', values: _x40 1x2 2x80}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="3",where="loss"}', values: _x40 1x82}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="1",where="loss"}', values: 0x120}
      - {series: 'paceline_training_phase{namespace="dev",training="a",phase="Running"}', values: 1x120}
      - {series: 'paceline_worker_nonfinite_total{namespace="dev",training="a",worker="3",where="loss"}', values: 0x120}
    alert_rule_test:
      - {eval_time: 19m30s, alertname: PacelineNonFiniteGradients, exp_alerts: []}
      - eval_time: 20m
        alertname: PacelineNonFiniteGradients
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "3", severity: warning}
            exp_annotations:
              summary: >-
                Losses or gradients of worker 3 of ml/a were NaN or infinite in the last 10 minutes (1 seen).
              description: &first >-
                If one worker is affected, check its data, then its device. If all are, the learning rate is too high,
                or mixed precision overflows.
              runbook_url: &page docs/runbooks/PacelineNonFiniteGradients.md
      - eval_time: 25m
        alertname: PacelineNonFiniteGradients
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "3", severity: warning}
            exp_annotations:
              summary: >-
                Losses or gradients of worker 3 of ml/a were NaN or infinite in the last 10 minutes (2 seen).
              description: *first
              runbook_url: *page
      - {eval_time: 35m, alertname: PacelineNonFiniteGradients, exp_alerts: []}

  - name: the server rejects them; without an operator and a namespace
    interval: 30s
    input_series:
      - {series: 'paceline_server_connected_workers{training="a",server="0"}', values: 2x60 stale}
      - {series: 'paceline_server_gradients_rejected_total{training="a",server="0",worker="2",reason="nonfinite"}', values: _x40 4x20 stale}
      - {series: 'paceline_server_gradients_rejected_total{training="a",server="0",worker="1",reason="stale"}', values: 0+1x60 stale}
    alert_rule_test:
      - eval_time: 21m
        alertname: PacelineNonFiniteGradients
        exp_alerts:
          - exp_labels: {training: a, worker: "2", severity: warning}
            exp_annotations:
              summary: Losses or gradients of worker 2 of a were NaN or infinite in the last 10 minutes (4 seen).
              description: *first
              runbook_url: *page

  - name: existing counters increase, two on one worker and the server's for another
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x160}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="0",where="loss"}', values: 7x60 9x40}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="0",where="gradient"}', values: 0x60 5x40}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="nonfinite"}', values: 0x60 3x40}
    alert_rule_test:
      - eval_time: 35m
        alertname: PacelineNonFiniteGradients
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "0", severity: warning}
            exp_annotations:
              summary: >-
                Losses or gradients of worker 0 of ml/a were NaN or infinite in the last 10 minutes (5 seen).
              description: *first
              runbook_url: *page
          - exp_labels: {namespace: ml, training: a, worker: "1", severity: warning}
            exp_annotations:
              summary: >-
                Losses or gradients of worker 1 of ml/a were NaN or infinite in the last 10 minutes (3 seen).
              description: *first
              runbook_url: *page

  - name: a counter that stands still for long, also when it was not scraped for 20 minutes, and one that is reset
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x160}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="0",where="loss"}', values: 7x60 _x40 7x60}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="1",where="loss"}', values: 7x60 0x100}
    alert_rule_test:
      - {eval_time: 29m, alertname: PacelineNonFiniteGradients, exp_alerts: []}
      - {eval_time: 31m, alertname: PacelineNonFiniteGradients, exp_alerts: []}
      - {eval_time: 51m, alertname: PacelineNonFiniteGradients, exp_alerts: []}

  - name: the training fails because of it
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x41 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Failed"}', values: 0x41 1x20}
      - {series: 'paceline_worker_nonfinite_total{namespace="ml",training="a",worker="3",where="loss"}', values: 0x39 3x21}
    alert_rule_test:
      - {eval_time: 21m30s, alertname: PacelineNonFiniteGradients, exp_alerts: []}
