# The value of each recording rule. `round` takes away what binary fractions add.
rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: under way is what the operator says is, and without an operator what is scraped
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-1"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-2"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Restarting"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Succeeded"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Running"}', values: 0x60}
      - {series: 'paceline_server_connected_workers{namespace="ml",training="c",server="0"}', values: 0x60}
      - {series: 'paceline_server_connected_workers{training="d",server="0"}', values: 4x60}
      - {series: 'paceline_server_connected_workers{training="d",server="1"}', values: 4x60}
      - {series: 'paceline_server_connected_workers{training="e",server="0"}', values: 4x10 stale}
    promql_expr_test:
      - expr: training:paceline_active:group
        eval_time: 10m
        exp_samples:
          - {labels: 'training:paceline_active:group{namespace="ml",training="a"}', value: 1}
          - {labels: 'training:paceline_active:group{namespace="ml",training="b"}', value: 1}
          - {labels: 'training:paceline_active:group{training="d"}', value: 1}

  - name: a phase lasts when it had no break, is 15 minutes old, and is still there
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-1"}', values: 1x40 stale}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-2"}', values: _x42 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x40 0 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Restarting"}', values: 0x40 1 0x60}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Running"}', values: _x40 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="d",phase="Running"}', values: 1x58 stale}
    promql_expr_test:
      - expr: training_phase:paceline_training_phase:min15m
        eval_time: 30m
        exp_samples:
          - {labels: 'training_phase:paceline_training_phase:min15m{namespace="ml",training="a",phase="Running"}', value: 1}

  - name: the reason of most of the last five minutes
    interval: 30s
    input_series:
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="PodsStarting"}', values: 1x20 stale}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="Unschedulable"}', values: _x21 1x20}
      - {series: 'paceline_training_reason{namespace="ml",training="b",reason="PodsStarting"}', values: 1x40}
    promql_expr_test:
      - expr: training_reason:paceline_training_reason:top5m
        eval_time: 12m
        exp_samples:
          - {labels: 'training_reason:paceline_training_reason:top5m{namespace="ml",training="a",reason="PodsStarting"}', value: 1}
          - {labels: 'training_reason:paceline_training_reason:top5m{namespace="ml",training="b",reason="PodsStarting"}', value: 1}
      - expr: training_reason:paceline_training_reason:top5m{training="a"}
        eval_time: 14m
        exp_samples:
          - {labels: 'training_reason:paceline_training_reason:top5m{namespace="ml",training="a",reason="Unschedulable"}', value: 1}

  - name: gradient latency of three workers, of one that makes no step, of another training, and of one without namespace
    interval: 30s
    input_series:
      - {series: 'paceline_worker_gradient_latency_seconds_sum{namespace="ml",training="a",worker="0",pod="a-worker-0"}', values: 0+1.5x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{namespace="ml",training="a",worker="0",pod="a-worker-0"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_bucket{namespace="ml",training="a",worker="0",pod="a-worker-0",le="0.1"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_bucket{namespace="ml",training="a",worker="0",pod="a-worker-0",le="+Inf"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_sum{namespace="ml",training="a",worker="1",pod="a-worker-1"}', values: 0+2.4x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{namespace="ml",training="a",worker="1",pod="a-worker-1"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_sum{namespace="ml",training="a",worker="2",pod="a-worker-2"}', values: 0+3x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{namespace="ml",training="a",worker="2",pod="a-worker-2"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_sum{namespace="ml",training="a",worker="3",pod="a-worker-3"}', values: 7x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{namespace="ml",training="a",worker="3",pod="a-worker-3"}', values: 9x40}
      - {series: 'paceline_worker_gradient_latency_seconds_sum{namespace="ml",training="b",worker="0",pod="b-worker-0"}', values: 0+6x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{namespace="ml",training="b",worker="0",pod="b-worker-0"}', values: 0+30x40}
      - {series: 'paceline_worker_gradient_latency_seconds_sum{training="a",worker="0"}', values: 0+9x40}
      - {series: 'paceline_worker_gradient_latency_seconds_count{training="a",worker="0"}', values: 0+30x40}
    promql_expr_test:
      - expr: round(training_worker:paceline_gradient_latency_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="0"}', value: 0.05}
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.08}
          - {labels: '{namespace="ml",training="a",worker="2"}', value: 0.1}
          - {labels: '{namespace="ml",training="b",worker="0"}', value: 0.2}
          - {labels: '{training="a",worker="0"}', value: 0.3}
      - expr: round(training:paceline_gradient_latency_seconds:median5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 0.08}
          - {labels: '{namespace="ml",training="b"}', value: 0.2}
          - {labels: '{training="a"}', value: 0.3}
      - expr: round(training_le:paceline_gradient_latency_seconds_bucket:rate5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",le="0.1"}', value: 1}
          - {labels: '{namespace="ml",training="a",le="+Inf"}', value: 1}
      - expr: round(training:paceline_gradient_latency_seconds:p99_5m, 1e-4)
        eval_time: 15m
        exp_samples: [{labels: '{namespace="ml",training="a"}', value: 0.099}]

  - name: at level Aggregated the same series come from server 0; nothing observed is no latency, not NaN
    interval: 30s
    input_series:
      - {series: 'paceline_server_worker_gradient_latency_seconds{namespace="ml",training="a",server="0",worker="7",stat="mean"}', values: 0.25x40}
      - {series: 'paceline_server_worker_gradient_latency_seconds{namespace="ml",training="a",server="0",worker="7",stat="max"}', values: 4x40}
      - {series: 'paceline_training_gradient_latency_seconds_bucket{namespace="ml",training="a",server="0",le="0.5"}', values: 0+15x40}
      - {series: 'paceline_training_gradient_latency_seconds_bucket{namespace="ml",training="a",server="0",le="1"}', values: 0+30x40}
      - {series: 'paceline_training_gradient_latency_seconds_bucket{namespace="ml",training="a",server="0",le="+Inf"}', values: 0+30x40}
      - {series: 'paceline_training_gradient_latency_seconds_bucket{namespace="ml",training="b",server="0",le="1"}', values: 5x40}
      - {series: 'paceline_training_gradient_latency_seconds_bucket{namespace="ml",training="b",server="0",le="+Inf"}', values: 5x40}
    promql_expr_test:
      - expr: round(training_worker:paceline_gradient_latency_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples: [{labels: '{namespace="ml",training="a",worker="7"}', value: 0.25}]
      - expr: round(training:paceline_gradient_latency_seconds:p99_5m, 1e-4)
        eval_time: 15m
        exp_samples: [{labels: '{namespace="ml",training="a"}', value: 0.99}]

  - name: lag and rounds; shard 1 makes no rounds, training b waits for nobody, training c makes no rounds
    interval: 30s
    input_series:
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0"}', values: 0+3x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+9x40}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+30x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+60x40}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="a",server="1"}', values: 0x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="1"}', values: 0x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="b",server="0",worker="0"}', values: 4x40}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="b",server="0"}', values: 0+30x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="b",server="0"}', values: 0+15x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="c",server="0",worker="0"}', values: 2x40}
      - {series: 'paceline_server_round_duration_seconds_sum{namespace="ml",training="c",server="0"}', values: 4x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="c",server="0"}', values: 8x40}
    promql_expr_test:
      - expr: round(training_worker:paceline_lag_share:ratio5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="0"}', value: 0.25}
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.75}
      - expr: round(training_worker:paceline_lag_per_round_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="0"}', value: 0.05}
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.15}
      - expr: round(training:paceline_round_duration_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 0.5}
          - {labels: '{namespace="ml",training="b"}', value: 2}

  - name: a counter that resets within the range, because its server restarted
    interval: 30s
    input_series:
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0"}', values: 0+3x25 3+3x20}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+9x25 9+9x20}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+60x25 60+60x20}
    promql_expr_test:
      - expr: round(training_worker:paceline_lag_share:ratio5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="0"}', value: 0.25}
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.75}
      - expr: round(training_worker:paceline_lag_per_round_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="0"}', value: 0.05}
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.15}

  - name: a worker with less than a thousandth of all lag is left out, and one with a little more is not
    interval: 30s
    input_series:
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="0"}', values: 0+0.9x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="1"}', values: 0+1.1x40}
      - {series: 'paceline_server_worker_lag_seconds_total{namespace="ml",training="a",server="0",worker="2"}', values: 0+998x40}
      - {series: 'paceline_server_round_duration_seconds_count{namespace="ml",training="a",server="0"}', values: 0+100x40}
    promql_expr_test:
      - expr: round(training_worker:paceline_lag_share:ratio5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.0011}
          - {labels: '{namespace="ml",training="a",worker="2"}', value: 0.998}
      - expr: round(training_worker:paceline_lag_per_round_seconds:mean5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",worker="1"}', value: 0.011}
          - {labels: '{namespace="ml",training="a",worker="2"}', value: 9.98}

  - name: the time of a step, also when one takes 7 minutes, and how long to go without a step; c has made none
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x120}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="a",worker="0",phase="forward"}', values: 0+20x120}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="a",worker="0",phase="wait"}', values: 0+10x120}
      - {series: 'paceline_worker_steps_total{namespace="ml",training="a",worker="0"}', values: 0+10x120}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x120}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="b",worker="0",phase="forward"}', values: 0x14 420x13 840x13 1260x13 1680x13 2100x13 2520x40}
      - {series: 'paceline_worker_steps_total{namespace="ml",training="b",worker="0"}', values: 0x14 1x13 2x13 3x13 4x13 5x13 6x40}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Running"}', values: 1x120}
      - {series: 'paceline_worker_phase_seconds_total{namespace="ml",training="c",worker="0",phase="other"}', values: 0x120}
      - {series: 'paceline_worker_steps_total{namespace="ml",training="c",worker="0"}', values: 0x120}
    promql_expr_test:
      - expr: round(training:paceline_step_seconds:mean5m, 1e-4)
        eval_time: 9m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 3}
          - {labels: '{namespace="ml",training="b"}', value: 420}
      - expr: round(training:paceline_stall_limit_seconds:median1h, 1e-4)
        eval_time: 60m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 300}
          - {labels: '{namespace="ml",training="b"}', value: 4200}
          - {labels: '{namespace="ml",training="c"}', value: 300}

  - name: staleness and what is rejected for it; nothing was ever rejected in b, nothing has come in c
    interval: 30s
    input_series:
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="a",server="0",le="4"}', values: 0+90x40}
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="a",server="0",le="8"}', values: 0+98x40}
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="a",server="0",le="16"}', values: 0+100x40}
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="a",server="0",le="+Inf"}', values: 0+100x40}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="a",server="0"}', values: 0+100x40}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="0",reason="stale"}', values: 0+1.5x40}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="stale"}', values: 0+0.5x40}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="a",server="0",worker="1",reason="duplicate"}', values: 0+9x40}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="b",server="0"}', values: 0+100x40}
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="c",server="0",le="4"}', values: 0x40}
      - {series: 'paceline_server_gradient_staleness_steps_bucket{namespace="ml",training="c",server="0",le="+Inf"}', values: 0x40}
      - {series: 'paceline_server_gradient_staleness_steps_count{namespace="ml",training="c",server="0"}', values: 0x40}
      - {series: 'paceline_server_gradients_rejected_total{namespace="ml",training="c",server="0",worker="0",reason="stale"}', values: 0x40}
    promql_expr_test:
      - expr: round(training:paceline_gradient_staleness_steps:p99_5m, 1e-4)
        eval_time: 15m
        exp_samples: [{labels: '{namespace="ml",training="a"}', value: 12}]
      - expr: round(training:paceline_stale_gradients:ratio5m, 1e-4)
        eval_time: 15m
        exp_samples: [{labels: '{namespace="ml",training="a"}', value: 0.02}]

  - name: how busy each server is
    interval: 30s
    input_series:
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="0"}', values: 0+6x40}
      - {series: 'paceline_server_apply_seconds_sum{namespace="ml",training="a",server="1"}', values: 0+27x40}
    promql_expr_test:
      - expr: round(training_server:paceline_apply:ratio5m, 1e-4)
        eval_time: 15m
        exp_samples:
          - {labels: '{namespace="ml",training="a",server="0"}', value: 0.2}
          - {labels: '{namespace="ml",training="a",server="1"}', value: 0.9}

  - name: >-
      where the time went: the operator's word counts, without one the server's; nothing was lost in b, nothing
      was productive in c, nothing was counted in e
    interval: 30s
    input_series:
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="a"}', values: 0+21x140}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="restart"}', values: 0+6x140}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="a",reason="data"}', values: 0+3x140}
      - {series: 'paceline_server_productive_seconds_total{namespace="ml",training="a",server="0"}', values: 0+27x140}
      - {series: 'paceline_server_lost_seconds_total{namespace="ml",training="a",server="0",reason="data"}', values: 0+3x140}
      - {series: 'paceline_server_lost_seconds_total{namespace="ml",training="a",server="0",reason="startup"}', values: 0+3x140}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="b"}', values: 0+30x140}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="c",reason="pending"}', values: 0+30x140}
      - {series: 'paceline_server_productive_seconds_total{training="d",server="0"}', values: 0+15x140}
      - {series: 'paceline_server_lost_seconds_total{training="d",server="0",reason="straggler"}', values: 0+15x140}
      - {series: 'paceline_training_productive_seconds_total{namespace="ml",training="e"}', values: 60x140}
      - {series: 'paceline_training_badput_seconds_total{namespace="ml",training="e",reason="data"}', values: 9x140}
    promql_expr_test:
      - expr: round(training_reason:paceline_time_seconds:rate1h > 0, 1e-4)
        eval_time: 65m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 0.7}
          - {labels: '{namespace="ml",training="a",reason="restart"}', value: 0.2}
          - {labels: '{namespace="ml",training="a",reason="data"}', value: 0.1}
          - {labels: '{namespace="ml",training="b"}', value: 1}
          - {labels: '{namespace="ml",training="c",reason="pending"}', value: 1}
          - {labels: '{training="d"}', value: 0.5}
          - {labels: '{training="d",reason="straggler"}', value: 0.5}
      - expr: round(training_reason:paceline_lost:ratio1h, 1e-4)
        eval_time: 65m
        exp_samples:
          - {labels: '{namespace="ml",training="a",reason="restart"}', value: 0.2}
          - {labels: '{namespace="ml",training="a",reason="data"}', value: 0.1}
          - {labels: '{namespace="ml",training="c",reason="pending"}', value: 1}
          - {labels: '{training="d",reason="straggler"}', value: 0.5}
      - expr: round(training:paceline_goodput:ratio1h, 1e-4)
        eval_time: 65m
        exp_samples:
          - {labels: '{namespace="ml",training="a"}', value: 0.7}
          - {labels: '{namespace="ml",training="b"}', value: 1}
          - {labels: '{namespace="ml",training="c"}', value: 0}
          - {labels: '{training="d"}', value: 0.5}

  - name: restarts of the last hour, the first of a kind with the others, through a change of the operator's pod
    interval: 30s
    input_series:
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="oom",pod="o-1"}', values: _x20 1x9 2x9 3x130 stale}
      - {series: 'paceline_training_restarts_total{namespace="ml",training="a",role="worker",reason="oom",pod="o-2"}', values: _x172 3x20 4x40}
    promql_expr_test:
      - expr: training_role_reason:paceline_training_restarts_total:max
        eval_time: 60m
        exp_samples:
          - {labels: 'training_role_reason:paceline_training_restarts_total:max{namespace="ml",training="a",role="worker",reason="oom"}', value: 3}
      - expr: training_role_reason:paceline_training_restarts:increase1h
        eval_time: 60m
        exp_samples:
          - {labels: 'training_role_reason:paceline_training_restarts:increase1h{namespace="ml",training="a",role="worker",reason="oom"}', value: 3}
      - expr: training_role_reason:paceline_training_restarts:increase1h
        eval_time: 90m
        exp_samples:
          - {labels: 'training_role_reason:paceline_training_restarts:increase1h{namespace="ml",training="a",role="worker",reason="oom"}', value: 0}
      - expr: training_role_reason:paceline_training_restarts:increase1h
        eval_time: 100m
        exp_samples:
          - {labels: 'training_role_reason:paceline_training_restarts:increase1h{namespace="ml",training="a",role="worker",reason="oom"}', value: 1}
