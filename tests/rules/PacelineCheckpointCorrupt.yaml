rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: a restart resumes from the third newest checkpoint; another training's disk is full, which is another matter
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_failures_total{namespace="ml",training="a",server="0",op="restore",reason="checksum"}', values: _x40 2x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x100}
      - {series: 'paceline_checkpoint_failures_total{namespace="ml",training="b",server="0",op="save",reason="space"}', values: _x40 2x60}
    alert_rule_test:
      - {eval_time: 19m30s, alertname: PacelineCheckpointCorrupt, exp_alerts: []}
      - eval_time: 20m
        alertname: PacelineCheckpointCorrupt
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: critical}
            exp_annotations:
              summary: >-
                ml/a resumed from an older checkpoint, because newer ones have missing or corrupt files (2
                found).
              description: >-
                Something else writes to the volume of spec.checkpoint.to, or the volume is losing data. The log of
                server 0 names the files; other trainings on this volume may be affected too.
              runbook_url: docs/runbooks/PacelineCheckpointCorrupt.md
      - {eval_time: 30m30s, alertname: PacelineCheckpointCorrupt, exp_alerts: []}

  - name: the training has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x41 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x41 1x20}
      - {series: 'paceline_checkpoint_failures_total{namespace="ml",training="a",server="0",op="restore",reason="checksum"}', values: _x39 1x21}
    alert_rule_test:
      - {eval_time: 21m30s, alertname: PacelineCheckpointCorrupt, exp_alerts: []}
