rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: a checkpoint is due every five minutes, and from the second on the disk is full
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_missed{namespace="ml",training="a",server="0"}', values: 0x19 1x9 2x9 3x9 4x60}
      - {series: 'paceline_checkpoint_last_success_step{namespace="ml",training="a",server="0"}', values: _x10 500x90}
      - {series: 'paceline_checkpoint_last_success_timestamp_seconds{namespace="ml",training="a",server="0"}', values: _x10 300x90}
    alert_rule_test:
      - {eval_time: 24m30s, alertname: PacelineCheckpointStale, exp_alerts: []}
      - eval_time: 25m30s
        alertname: PacelineCheckpointStale
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: "The last 4 checkpoints of ml/a were not saved: a restart would resume from step 500."
              description: &first >-
                The log of server 0 shows why each save failed: `kubectl logs a-ps-0 -n ml`. Usually the volume of
                spec.checkpoint.to is full or unresponsive.
              runbook_url: &page docs/runbooks/PacelineCheckpointStale.md

  - name: none was ever saved
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_missed{namespace="ml",training="a",server="0"}', values: 0x4 1 2 3x60}
    alert_rule_test:
      - {eval_time: 8m, alertname: PacelineCheckpointStale, exp_alerts: []}
      - eval_time: 9m30s
        alertname: PacelineCheckpointStale
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: "The last 3 checkpoints of ml/a were not saved: a restart would start from step 0."
              description: *first
              runbook_url: *page

  - name: steps are much shorter than it takes to write a checkpoint; and one whose checkpoints are hours apart
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_missed{namespace="ml",training="a",server="0"}', values: 17x100}
      - {series: 'paceline_checkpoint_last_success_timestamp_seconds{namespace="ml",training="a",server="0"}', values: 0+30x100}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_missed{namespace="ml",training="b",server="0"}', values: 1x100}
      - {series: 'paceline_checkpoint_last_success_timestamp_seconds{namespace="ml",training="b",server="0"}', values: 0x100}
    alert_rule_test:
      - {eval_time: 45m, alertname: PacelineCheckpointStale, exp_alerts: []}

  - name: the training has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x40 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x40 1x40}
      - {series: 'paceline_checkpoint_missed{namespace="ml",training="a",server="0"}', values: 5x80}
    alert_rule_test:
      - {eval_time: 21m, alertname: PacelineCheckpointStale, exp_alerts: []}
