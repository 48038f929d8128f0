rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: one worker comes 0.4 s late in each round of 1 s; in another training all are late alike
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0"}', values: 0+0.3x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+0x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="2"}', values: 0+12x60}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_straggler_cost_ratio{namespace="ml",training="a",server="0",worker="2",cause="compute"}', values: 0.38x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="b",server="0",worker="0"}', values: 0+9x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="b",server="0",worker="1"}', values: 0+9x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="b",server="0",worker="2"}', values: 0+9x60}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="b",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="b",server="0"}', values: 0+30x60}
    alert_rule_test:
      - {eval_time: 5m, alertname: PacelineWorkerStraggling, exp_alerts: []}
      - eval_time: 20m
        alertname: PacelineWorkerStraggling
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "2", severity: warning}
            exp_annotations:
              summary: "Worker 2 of ml/a causes 97.56% of the waiting: it arrives 400ms late in each round of 1s."
              description: >-
                `paceline top a -n ml` shows whether data loading, compute or the network is slow. Cause according to
                the workers' timers: compute. It costs 38% of the throughput. Then check the pod's node.
              runbook_url: docs/runbooks/PacelineWorkerStraggling.md

  - name: one worker causes all of the waiting, but 19 % of a round is not much
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="2"}', values: 0+5.7x60}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+30x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: PacelineWorkerStraggling, exp_alerts: []}

  - name: two workers are late alike, each in half of the rounds
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+12x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="2"}', values: 0+12x60}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x60}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+30x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: PacelineWorkerStraggling, exp_alerts: []}

  - name: without an operator and a namespace; the servers end after 20 minutes
    interval: 30s
    input_series:
      - {series: 'paceline_server_connected_workers{training="a",server="0"}', values: 2x40 stale}
      - {series: 'paceline_server_worker_lag_seconds_total{training="a",server="0",worker="0"}', values: 0+0x40 stale}
      - {series: 'paceline_server_worker_lag_seconds_total{training="a",server="0",worker="1"}', values: 0+12x40 stale}
      - {series: 'paceline_server_round_duration_seconds_sum{training="a",server="0"}', values: 0+30x40 stale}
      - {series: 'paceline_server_round_duration_seconds_count{training="a",server="0"}', values: 0+30x40 stale}
    alert_rule_test:
      - eval_time: 20m
        alertname: PacelineWorkerStraggling
        exp_alerts:
          - exp_labels: {training: a, worker: "1", severity: warning}
            exp_annotations:
              summary: "Worker 1 of a causes 100% of the waiting: it arrives 400ms late in each round of 1s."
              description: >-
                `paceline top a` shows whether data loading, compute or the network is slow. Then check the pod's node.
              runbook_url: docs/runbooks/PacelineWorkerStraggling.md
      - {eval_time: 20m30s, alertname: PacelineWorkerStraggling, exp_alerts: []}

  - name: the training finishes after 20 minutes, and its pods stay
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x40 1x20}
      - {series: 'paceline_server_connected_workers{namespace="ml",training="a",server="0"}', values: 2x60}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+12x40 480x20}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x40 1200x20}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+30x40 1200x20}
    alert_rule_test:
      - {eval_time: 20m30s, alertname: PacelineWorkerStraggling, exp_alerts: []}
      - {eval_time: 24m, alertname: PacelineWorkerStraggling, exp_alerts: []}

  - name: the server restarts as another pod after 20 minutes; the other worker is the slow one now
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x80}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0",instance="1"}', values: 0+0x40 stale}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1",instance="1"}', values: 0+12x40 stale}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0",instance="1"}', values: 0+30x40 stale}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0",instance="1"}', values: 0+30x40 stale}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0",instance="2"}', values: _x41 0+12x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1",instance="2"}', values: _x41 0+0x40}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0",instance="2"}', values: _x41 0+30x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0",instance="2"}', values: _x41 0+30x40}
    alert_rule_test:
      - eval_time: 35m
        alertname: PacelineWorkerStraggling
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, worker: "0", severity: warning}
            exp_annotations:
              summary: "Worker 0 of ml/a causes 100% of the waiting: it arrives 400ms late in each round of 1s."
              description: >-
                `paceline top a -n ml` shows whether data loading, compute or the network is slow. Then check the pod's
                node.
              runbook_url: docs/runbooks/PacelineWorkerStraggling.md
