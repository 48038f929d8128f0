rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: one of eight workers is lost after 10 minutes; another training lacks one that has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="Training"}', values: 1x19 0x40}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="OutOfMemory"}', values: _x20 1x40}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="desired"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="ready"}', values: 8x19 7x40}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="pending"}', values: 0x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="server",state="desired"}', values: 2x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="server",state="ready"}', values: 2x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="b",role="worker",state="desired"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="b",role="worker",state="ready"}', values: 7x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="b",role="worker",state="succeeded"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 14m30s, alertname: PacelineWorkerMissing, exp_alerts: []}
      - eval_time: 15m
        alertname: PacelineWorkerMissing
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: ml/a is running without 1 of its workers (OutOfMemory).
              description: &first "`kubectl describe dt a -n ml` names the worker and shows why it has not rejoined."
              runbook_url: &page docs/runbooks/PacelineWorkerMissing.md

  - name: one operator takes over from another, and both tell of the training for a while
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-1"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running",pod="o-2"}', values: 1x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="desired",pod="o-1"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="ready",pod="o-1"}', values: 7x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="desired",pod="o-2"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="ready",pod="o-2"}', values: 7x60}
    alert_rule_test:
      - eval_time: 20m
        alertname: PacelineWorkerMissing
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: ml/a is running without 1 of its workers.
              description: *first
              runbook_url: *page

  - name: pending and finished trainings have no workers; one worker that is back within 4 minutes
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 0x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="desired"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="a",role="worker",state="ready"}', values: 0x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x20 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Failed"}', values: 0x20 1x40}
      - {series: 'paceline_training_replicas{namespace="ml",training="b",role="worker",state="desired"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="b",role="worker",state="ready"}', values: 8x20 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Running"}', values: 1x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="c",role="worker",state="desired"}', values: 8x60}
      - {series: 'paceline_training_replicas{namespace="ml",training="c",role="worker",state="ready"}', values: 8x20 7x8 8x30}
    alert_rule_test:
      - {eval_time: 15m, alertname: PacelineWorkerMissing, exp_alerts: []}
      - {eval_time: 20m, alertname: PacelineWorkerMissing, exp_alerts: []}
