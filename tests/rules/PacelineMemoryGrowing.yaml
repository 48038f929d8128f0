rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: memory grows for five minutes in a running training, and has grown in a finished one
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40}
      - series: 'paceline_server_worker_memory_left_seconds{namespace="ml",training="a",worker="3",part="loaders"}'
        values: _x10 900-30x10 stale
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Succeeded"}', values: 1x40}
      - series: 'paceline_server_worker_memory_left_seconds{namespace="ml",training="b",worker="0",part="device"}'
        values: 60x40
    alert_rule_test:
      - {eval_time: 4m, alertname: PacelineMemoryGrowing, exp_alerts: []}
      - eval_time: 6m
        alertname: PacelineMemoryGrowing
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: A worker of ml/a may run out of memory in 14m 0s.
              description: Its memory grows steadily. A higher limit only delays the failure, so look for a leak.
              runbook_url: docs/runbooks/PacelineMemoryGrowing.md
      - {eval_time: 13m, alertname: PacelineMemoryGrowing, exp_alerts: []}
