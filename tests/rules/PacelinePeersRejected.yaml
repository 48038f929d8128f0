rule_files: [../../charts/paceline/rules/paceline.yaml]
evaluation_interval: 30s
group_eval_order: [paceline.recording, paceline.alerts]
tests:
  - name: a stranger tries server 1 twice, and its counter appears; broken frames are another matter
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="a",server="1",reason="no_credential"}', values: _x40 2x60}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="a",server="0",reason="no_credential"}', values: 0x100}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="a",server="0",reason="bad_magic"}', values: 0+1x100}
      - {series: 'paceline_training_phase{namespace="ml",training="b",phase="Running"}', values: 1x100}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="b",server="1",reason="no_credential"}', values: 5x100}
    alert_rule_test:
      - {eval_time: 19m30s, alertname: PacelinePeersRejected, exp_alerts: []}
      - eval_time: 20m
        alertname: PacelinePeersRejected
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, server: "1", reason: no_credential, severity: critical}
            exp_annotations:
              summary: >-
                Server 1 of ml/a rejected peers that failed authentication (no_credential, 2 in the last 10
                minutes).
              description: &first >-
                A client outside this training can reach its servers. Check the training's NetworkPolicy and the pods in
                its namespace. The training itself is not affected.
              runbook_url: &page docs/runbooks/PacelinePeersRejected.md
      - {eval_time: 30m30s, alertname: PacelinePeersRejected, exp_alerts: []}

  - name: the counter was there before
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x100}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="a",server="0",reason="bad_mac"}', values: 6x40 10x60}
    alert_rule_test:
      - eval_time: 25m
        alertname: PacelinePeersRejected
        exp_alerts:
          - exp_labels: {namespace: ml, training: a, server: "0", reason: bad_mac, severity: critical}
            exp_annotations:
              summary: >-
                Server 0 of ml/a rejected peers that failed authentication (bad_mac, 4 in the last 10
                minutes).
              description: *first
              runbook_url: *page

  - name: the training has finished
    interval: 30s
    input_series:
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Running"}', values: 1x41 0x20}
      - {series: 'paceline_training_phase{namespace="ml",training="a",phase="Succeeded"}', values: 0x41 1x20}
      - {series: 'paceline_server_peers_rejected_total{namespace="ml",training="a",server="0",reason="no_credential"}', values: 0x39 3x21}
    alert_rule_test:
      - {eval_time: 21m30s, alertname: PacelinePeersRejected, exp_alerts: []}
