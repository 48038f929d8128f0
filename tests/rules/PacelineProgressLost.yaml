rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: an observed job starts over, a training loses its optimizer's state, and work that is only at risk is no alert
    interval: 30s
    input_series:
      - series: 'paceline_server_health_warning{namespace="ml",training="a",reason="StartedOver"}'
        values: _x10 1x10 stale
      - series: 'paceline_training_condition{namespace="ml",training="b",condition="ProgressLost",status="True"}'
        values: 0x23 1x16
      - {series: 'paceline_server_health_warning{namespace="ml",training="c",reason="SaveOnPodDisk"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 4m, alertname: PacelineProgressLost, exp_alerts: []}
      - {eval_time: 6m, alertname: PacelineUnhealthy, exp_alerts: []}
      - eval_time: 6m
        alertname: PacelineProgressLost
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: ml/a has lost its work in a restart.
              description: &description Its script started over, or restored only a part of its state. It will do so again at each restart. The condition ProgressLost says what was lost, and how to resume.
              runbook_url: docs/runbooks/PacelineProgressLost.md
      - eval_time: 13m
        alertname: PacelineProgressLost
        exp_alerts:
          - exp_labels: {namespace: ml, training: b, severity: warning}
            exp_annotations:
              summary: ml/b has lost its work in a restart.
              description: *description
              runbook_url: docs/runbooks/PacelineProgressLost.md
