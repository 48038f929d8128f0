rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: three gradients of one worker are rejected, the first makes the counter appear; others are rejected as stale
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="5",reason="norm"}', values: _x40 1 2 3x58}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="4",reason="norm"}', values: 0x100}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="4",reason="stale"}', values: 0+1x100}
    alert_rule_test:
      - {eval_time: 19m30s, alertname: PacelineGradientNormRejected, exp_alerts: []}
      - eval_time: 25m
        alertname: PacelineGradientNormRejected
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "5", severity: warning}
            exp_annotations:
              summary: Gradients of worker 5 of ml/a were rejected for their norm in the last 10 minutes (3 seen).
              description: &first >-
                Compare paceline_worker_gradient_norm of this worker with the others'. If it stands out, check its data;
                if all have grown, the training is diverging.
              runbook_url: &page docs/runbooks/PacelineGradientNormRejected.md
      - {eval_time: 35m, alertname: PacelineGradientNormRejected, exp_alerts: []}

  - name: a counter that was there before goes on
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x160}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="5",reason="norm"}', values: 3x60 5x40}
    alert_rule_test:
      - eval_time: 35m
        alertname: PacelineGradientNormRejected
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "5", severity: warning}
            exp_annotations:
              summary: Gradients of worker 5 of ml/a were rejected for their norm in the last 10 minutes (2 seen).
              description: *first
              runbook_url: *page

  - name: the server begins anew as another pod and counts from 0; what it rejected before is over
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="5",reason="norm",instance="1"}', values: 3x60 stale}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="5",reason="norm",instance="2"}', values: _x61 0x40}
    alert_rule_test:
      - {eval_time: 29m, alertname: PacelineGradientNormRejected, exp_alerts: []}
      - {eval_time: 32m, alertname: PacelineGradientNormRejected, exp_alerts: []}

  - name: the training has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x41 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x41 1x20}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="5",reason="norm"}', values: 0x39 3x21}
    alert_rule_test:
      - {eval_time: 21m30s, alertname: PacelineGradientNormRejected, exp_alerts: []}
