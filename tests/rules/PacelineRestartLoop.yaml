rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: four restarts within an hour, for two reasons whose counters appear with the first; another training has three
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="oom"}', values: _x20 1x9 2x9 3x380}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="server",reason="evicted"}', values: _x60 1x340}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="b",role="worker",reason="oom"}', values: 0x19 1x9 2x9 3x360}
    alert_rule_test:
      - {eval_time: 29m30s, alertname: PacelineRestartLoop, exp_alerts: []}
      - eval_time: 30m
        alertname: PacelineRestartLoop
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: "ml/a was restarted 4 times in the last hour: 3 x worker oom, 1 x server evicted."
              description: >-
                `kubectl describe dt a -n ml` lists the failures. Without checkpoints, every full restart starts from
                step 0.
              runbook_url: docs/runbooks/PacelineRestartLoop.md
      - {eval_time: 1h31m, alertname: PacelineRestartLoop, exp_alerts: []}

  - name: four restarts, but within 70 minutes
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="crash"}', values: 0x60 1x46 2x46 3x46 4x120}
    alert_rule_test:
      - {eval_time: 90m, alertname: PacelineRestartLoop, exp_alerts: []}
      - {eval_time: 101m, alertname: PacelineRestartLoop, exp_alerts: []}
      - {eval_time: 110m, alertname: PacelineRestartLoop, exp_alerts: []}

  - name: the operator restarts as another pod, and continues from the 9 restarts that the resource remembers
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="crash",pod="o-1"}', values: 9x200 stale}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="crash",pod="o-2"}', values: _x204 9x100}
    alert_rule_test:
      - {eval_time: 105m, alertname: PacelineRestartLoop, exp_alerts: []}
      - {eval_time: 120m, alertname: PacelineRestartLoop, exp_alerts: []}

  - name: a training that has failed is restarted no more
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Failed"}', values: 0x40 1x20}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="crash"}', values: 0+1x4 4x60}
    alert_rule_test:
      - {eval_time: 20m30s, alertname: PacelineRestartLoop, exp_alerts: []}
