rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: uneven batches cost 40 % until the training ends after 30 minutes; slow loaders cost only 10 %
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x60 1x20}
      - {series: 'paceline_server_slowdown_cost_ratio{namespace="ml",training="a",server="0",cause="uneven_batches"}', values: 0.4x80}
      - {series: 'paceline_server_slowdown_cost_ratio{namespace="ml",training="a",server="0",cause="data"}', values: 0.1x80}
    alert_rule_test:
      - {eval_time: 19m, alertname: PacelineTrainingSlowed, exp_alerts: []}
      - eval_time: 21m
        alertname: PacelineTrainingSlowed
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, cause: uneven_batches, severity: info}
            exp_annotations:
              summary: ml/a loses 40% of its step time to the cause uneven_batches.
              description: "`paceline top a -n ml` shows the workers, the evidence and what to do."
              runbook_url: docs/runbooks/PacelineTrainingSlowed.md
      - {eval_time: 32m, alertname: PacelineTrainingSlowed, exp_alerts: []}

  - name: the cause is a straggler, which has its own alert
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_slowdown_cost_ratio{namespace="ml",training="a",server="0",cause="compute"}', values: 0.4x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="2"}', values: 0+12x60}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+30x60}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineTrainingSlowed, exp_alerts: []}
