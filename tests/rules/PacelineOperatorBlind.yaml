rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: one of two watches dies after 10 minutes; an operator in another namespace hears of both
    interval: 30s
    input_series:
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="paceline-system",pod="o-1",resource="trainings"}', values: 0+30x80}
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="paceline-system",pod="o-1",resource="pods"}', values: 0+30x20 600x60}
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="other",pod="o-2",resource="trainings"}', values: 0+30x80}
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="other",pod="o-2",resource="pods"}', values: 0+30x80}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineOperatorBlind, exp_alerts: []}
      - {eval_time: 27m, alertname: PacelineOperatorBlind, exp_alerts: []}
      - eval_time: 28m
        alertname: PacelineOperatorBlind
        exp_alerts:
          - exp_labels: {namespace: paceline-system, resource: pods, severity: critical}
            exp_annotations:
              summary: The operator in paceline-system has received no updates about pods for 18m 0s.
              description: &first >-
                Running trainings continue, but none is started, repaired or finished. `kubectl get pods -n
                paceline-system` shows whether the operator is running, and its log shows why it receives no updates.
                Deleting its pod is safe and often fixes this.
              runbook_url: &page docs/runbooks/PacelineOperatorBlind.md

  - name: the operator is gone, and its series with it
    interval: 30s
    input_series:
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="paceline-system",pod="o-1",resource="pods"}', values: 0+30x20 stale}
    alert_rule_test:
      - {eval_time: 25m, alertname: PacelineOperatorBlind, exp_alerts: []}
      - eval_time: 2h
        alertname: PacelineOperatorBlind
        exp_alerts:
          - exp_labels: {namespace: paceline-system, resource: pods, severity: critical}
            exp_annotations:
              summary: The operator in paceline-system has received no updates about pods for 1h 50m 0s.
              description: *first
              runbook_url: *page

  - name: another pod of the operator takes over
    interval: 30s
    input_series:
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="paceline-system",pod="o-1",resource="pods"}', values: 0+30x40 stale}
      - {series: 'paceline_operator_last_watch_event_timestamp_seconds{namespace="paceline-system",pod="o-3",resource="pods"}', values: _x42 1260+30x80}
    alert_rule_test:
      - {eval_time: 19m, alertname: PacelineOperatorBlind, exp_alerts: []}
      - {eval_time: 50m, alertname: PacelineOperatorBlind, exp_alerts: []}
