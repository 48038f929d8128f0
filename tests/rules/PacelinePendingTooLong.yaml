rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: no room in the cluster; another training found some after 14 minutes
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 0x60}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="PodsStarting"}', values: 1x2 stale}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="Unschedulable"}', values: _x3 1x57}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Pending"}', values: 1x28 0x32}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 0x28 1x32}
      - {series: 'paceline_training_reason{namespace="ml",training="b",reason="Unschedulable"}', values: 1x28 stale}
    alert_rule_test:
      - {eval_time: 14m30s, alertname: PacelinePendingTooLong, exp_alerts: []}
      - eval_time: 15m
        alertname: PacelinePendingTooLong
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, reason: Unschedulable, severity: warning}
            exp_annotations:
              summary: "ml/a has been pending for more than 15 minutes: Unschedulable."
              description: &first >-
                `kubectl describe dt a -n ml` shows the scheduler's or kubelet's message, and what to do.
              runbook_url: &page docs/runbooks/PacelinePendingTooLong.md
      - eval_time: 30m
        alertname: PacelinePendingTooLong
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, reason: Unschedulable, severity: warning}
            exp_annotations:
              summary: "ml/a has been pending for more than 15 minutes: Unschedulable."
              description: *first
              runbook_url: *page

  - name: the reason is seen as one of two in turn, by two operators of which one takes over from the other
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending",pod="o-1"}', values: 1x20 stale}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending",pod="o-2"}', values: _x19 1x41}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="ImagePullBackOff",pod="o-2"}', values: _x19 1 1 1 0 1 1 1 1 0 1 1 1 1 1 1 0 1 1 1 1 1}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="ErrImagePull",pod="o-2"}', values: _x19 0 0 0 1 0 0 0 0 1 0 0 0 0 0 0 1 0 0 0 0 0}
    alert_rule_test:
      - eval_time: 16m
        alertname: PacelinePendingTooLong
        exp_alerts: &fires
          - exp_labels: {namespace: ml, training: a, reason: ImagePullBackOff, severity: warning}
            exp_annotations:
              summary: "ml/a has been pending for more than 15 minutes: ImagePullBackOff."
              description: *first
              runbook_url: *page
      - {eval_time: 17m, alertname: PacelinePendingTooLong, exp_alerts: *fires}
      - {eval_time: 18m, alertname: PacelinePendingTooLong, exp_alerts: *fires}

  - name: one training's queue does not exist, and another waits for quota
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Suspended"}', values: 1x60}
      - {series: 'paceline_training_reason{namespace="ml",training="a",reason="QueueUnavailable"}', values: 1x60}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Suspended"}', values: 1x60}
      - {series: 'paceline_training_reason{namespace="ml",training="b",reason="Queued"}', values: 1x60}
    alert_rule_test:
      - eval_time: 20m
        alertname: PacelinePendingTooLong
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, reason: QueueUnavailable, severity: warning}
            exp_annotations:
              summary: "ml/a has been pending for more than 15 minutes: QueueUnavailable."
              description: *first
              runbook_url: *page

  - name: the operator tells no reason
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x60}
    alert_rule_test:
      - eval_time: 20m
        alertname: PacelinePendingTooLong
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, severity: warning}
            exp_annotations:
              summary: ml/a has been pending for more than 15 minutes.
              description: *first
              runbook_url: *page

  - name: suspended, finished and deleted trainings, and one that becomes pending again and again
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Pending"}', values: 1x32 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Suspended"}', values: 0x32 1x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Pending"}', values: 1x32 0x40}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Failed"}', values: 0x32 1x40}
      - {series: 'paceline_training_phase{namespace="ml",training="c",phase="Pending"}', values: 1x32 stale}
      - {series: 'paceline_training_reason{namespace="ml",training="c",reason="Unschedulable"}', values: 1x32 stale}
      - {series: 'paceline_training_phase{namespace="ml",training="d",phase="Pending"}', values: 1x20 0 1x20 0 1x20}
    alert_rule_test:
      - {eval_time: 16m30s, alertname: PacelinePendingTooLong, exp_alerts: []}
      - {eval_time: 20m, alertname: PacelinePendingTooLong, exp_alerts: []}
