rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: server 1 updates for 28.5 s of 30 s, server 0 for 24 s; a server of another training just below the limit
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+24x60}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="1"}', values: 0+28.5x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="b",server="1"}', values: 0+26.7x60}
    alert_rule_test:
      - {eval_time: 14m, alertname: PacelineServerSaturated, exp_alerts: []}
      - eval_time: 16m
        alertname: PacelineServerSaturated
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, server: "1", severity: warning}
            exp_annotations:
              summary: "Server 1 of ml/a spends 95% of its time on updates and pulls, so workers wait for it."
              description: >-
                Compare the servers: if all are busy, raise parameterServer.replicas or their CPU limit; if only one is,
                check its node.
              runbook_url: docs/runbooks/PacelineServerSaturated.md

  - name: pulls count too
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+15x60}
      - {series: 'paceline_server_pull_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+14x60}
    promql_expr_test:
      - expr: count(ALERTS{alertname="PacelineServerSaturated",alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{}', value: 1}]

  - name: the training finishes after 20 minutes, and its pods stay
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x40 1x20}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x60}
    alert_rule_test:
      - {eval_time: 20m30s, alertname: PacelineServerSaturated, exp_alerts: []}
