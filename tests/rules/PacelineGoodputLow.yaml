rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: 60 % are productive, most of the rest is waiting for a straggler; another training is just above the limit
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="a"}', values: 0+18x400}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="straggler"}', values: 0+9x400}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="data"}', values: 0+3x400}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="b"}', values: 0+21.1x400}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="b",reason="straggler"}', values: 0+8.9x400}
    alert_rule_test:
      - {eval_time: 1h59m, alertname: PacelineGoodputLow, exp_alerts: []}
      - eval_time: 2h2m
        alertname: PacelineGoodputLow
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: info}
            exp_annotations:
              summary: "Only 60% of the last hour of ml/a was productive; the largest loss was straggler (30%)."
              description: >-
                The `Where the time went` panel on the training's dashboard shows every reason; the runbook says what to
                do about each.
              runbook_url: docs/runbooks/PacelineGoodputLow.md

  - name: the first 40 minutes were lost, all others are productive
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x400}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="a"}', values: 0x80 0+30x320}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="pending"}', values: 0+30x80 2400x320}
    alert_rule_test:
      - {eval_time: 1h30m, alertname: PacelineGoodputLow, exp_alerts: []}
      - {eval_time: 2h10m, alertname: PacelineGoodputLow, exp_alerts: []}

  - name: the training has finished after three hours
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x360 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x360 1x40}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="a"}', values: 0+15x360 5400x40}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="data"}', values: 0+15x360 5400x40}
    alert_rule_test:
      - {eval_time: 3h30s, alertname: PacelineGoodputLow, exp_alerts: []}
