rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: two servers tell of one training; in another updates go 1.9 times as far; a third has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x80}
      - {series: 'paceline_server_outer_gain{namespace="ml",training="a",server="0"}', values: 2x80}
      - {series: 'paceline_server_outer_gain{namespace="ml",training="a",server="1"}', values: 3x80}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x80}
      - {series: 'paceline_server_outer_gain{namespace="ml",training="b",server="0"}', values: 1.9x80}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Succeeded"}', values: 1x80}
      - {series: 'paceline_server_outer_gain{namespace="ml",training="c",server="0"}', values: 5x80}
    alert_rule_test:
      - {eval_time: 14m, alertname: PacelineOuterGainHigh, exp_alerts: []}
      - eval_time: 16m
        alertname: PacelineOuterGainHigh
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: info}
            exp_annotations:
              summary: Updates of ml/a are 2.5 times as large as its workers' merged change.
              description: >-
                The outer momentum amplifies changes that the workers have in common. If the loss falls slowly or not at
                all, lower parameterServer.localSteps.outer.momentum, or raise localSteps.steps.
              runbook_url: docs/runbooks/PacelineOuterGainHigh.md
