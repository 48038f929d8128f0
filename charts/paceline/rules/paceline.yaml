# Recording rules and alerts. Each alert has a page in docs/runbooks/, and each rule tests in tests/rules/.
#
# `namespace` is absent where a training runs without Kubernetes; a label that is absent matches itself.
# A ratio leaves out what it divides by when that is 0, because 0/0 is NaN, and no comparison with NaN holds.
groups:
  - name: paceline.recording
    interval: 30s
    rules:
      # Whether a training is under way: as the operator says or, without one, while its servers are scraped. A rate
      # outlives its series by its whole range, so every alert about a training asks this as well.
      - record: training:paceline_active:group
        expr: |
          group by (namespace, training) (paceline_training_phase{phase=~"Pending|Running|Restarting"} == 1)
          or
          (
            group by (namespace, training) (paceline_server_connected_workers)
            unless on (namespace, training) paceline_training_phase
          )

      # 1 for the phase that a training has been in for 15 minutes without a break. The range alone would also hold for
      # a training that is younger, and for one that is no more.
      - record: training_phase:paceline_training_phase:min15m
        expr: |
          min by (namespace, training, phase) (min_over_time(paceline_training_phase[15m])) == 1
          and on (namespace, training, phase) (paceline_training_phase offset 15m)
          and on (namespace, training, phase) (paceline_training_phase)

      # The reason that a training has mostly had of late: ErrImagePull and ImagePullBackOff, for one, take turns.
      - record: training_reason:paceline_training_reason:top5m
        expr: |
          group by (namespace, training, reason) (
            topk by (namespace, training) (
              1,
              sum by (namespace, training, reason) (sum_over_time(paceline_training_reason[5m]))
            )
          )

      # Gradient latency. At level Aggregated workers are not scraped, and server 0 speaks for them.
      - record: training_worker:paceline_gradient_latency_seconds:mean5m
        expr: |
          sum by (namespace, training, worker) (rate(paceline_worker_gradient_latency_seconds_sum[5m]))
            / (sum by (namespace, training, worker) (rate(paceline_worker_gradient_latency_seconds_count[5m])) > 0)
          or
          max by (namespace, training, worker) (paceline_server_worker_gradient_latency_seconds{stat="mean"})
      - record: training:paceline_gradient_latency_seconds:median5m
        expr: quantile by (namespace, training) (0.5, training_worker:paceline_gradient_latency_seconds:mean5m)
      - record: training_le:paceline_gradient_latency_seconds_bucket:rate5m
        expr: |
          sum by (namespace, training, le) (rate(paceline_worker_gradient_latency_seconds_bucket[5m]))
          or
          sum by (namespace, training, le) (rate(paceline_training_gradient_latency_seconds_bucket[5m]))
      - record: training:paceline_gradient_latency_seconds:p99_5m
        # `>= 0` leaves out the NaN of a histogram in which nothing was observed.
        expr: histogram_quantile(0.99, training_le:paceline_gradient_latency_seconds_bucket:rate5m) >= 0

      # Who makes whom wait. Server 0 or the coordinator counts lag and rounds. A worker with less than a thousandth of
      # all lag is left out: of 10,000 workers that is nearly everyone, and 20,000 series fewer.
      - record: training_worker:paceline_lag_share:ratio5m
        expr: |
          (sum by (namespace, training, worker) (rate(paceline_server_worker_lag_seconds_total[5m]))
            / on (namespace, training) group_left ()
          (sum by (namespace, training) (rate(paceline_server_worker_lag_seconds_total[5m])) > 0)) >= 0.001
      - record: training_worker:paceline_lag_per_round_seconds:mean5m
        expr: |
          (sum by (namespace, training, worker) (rate(paceline_server_worker_lag_seconds_total[5m]))
            / on (namespace, training) group_left ()
          (sum by (namespace, training) (rate(paceline_server_round_duration_seconds_count[5m])) > 0))
          and on (namespace, training, worker) training_worker:paceline_lag_share:ratio5m
      - record: training:paceline_round_duration_seconds:mean5m
        expr: |
          sum by (namespace, training) (rate(paceline_server_round_duration_seconds_sum[5m]))
            / (sum by (namespace, training) (rate(paceline_server_round_duration_seconds_count[5m])) > 0)

      # The phases add up to the step, and both are counted at its end: right even when a step is longer than the range.
      - record: training:paceline_step_seconds:mean5m
        expr: |
          sum by (namespace, training) (rate(paceline_worker_phase_seconds_total[5m]))
            / (sum by (namespace, training) (rate(paceline_worker_steps_total[5m])) > 0)

      # How long a training may go without a step: ten times what one took, in the median of the last hour, so that
      # neither the stall itself nor one before it counts. At least 5 minutes, and that for a training without data.
      - record: training:paceline_stall_limit_seconds:median1h
        expr: |
          clamp_min(
            10 * max by (namespace, training) (
              label_replace(
                quantile_over_time(0.5, training:paceline_gradient_latency_seconds:p99_5m[1h]), "of", "latency", "", ""
              )
              or
              label_replace(
                quantile_over_time(0.5, training:paceline_round_duration_seconds:mean5m[1h]), "of", "round", "", ""
              )
              or
              label_replace(quantile_over_time(0.5, training:paceline_step_seconds:mean5m[1h]), "of", "step", "", "")
              or
              0 * paceline_training_phase
            ),
            300
          )

      # Staleness, where a gradient can come too late.
      - record: training:paceline_gradient_staleness_steps:p99_5m
        expr: |
          histogram_quantile(
            0.99, sum by (namespace, training, le) (rate(paceline_server_gradient_staleness_steps_bucket[5m]))
          ) >= 0
      - record: training:paceline_stale_gradients:ratio5m
        expr: |
          sum by (namespace, training) (rate(paceline_server_gradients_rejected_total{reason="stale"}[5m]))
            / (sum by (namespace, training) (rate(paceline_server_gradient_staleness_steps_count[5m])) > 0)

      # Share of the time in which a server does nothing but update its parameters.
      - record: training_server:paceline_apply:ratio5m
        expr: sum by (namespace, training, server) (rate(paceline_server_apply_seconds_sum[5m]))

      # Where the time went: by reason of its loss, and without a reason when it was productive. The operator sees the
      # whole life of a training; without one, server 0 tells of its own. A counter that never counted does not exist.
      - record: training_reason:paceline_time_seconds:rate1h
        expr: |
          sum by (namespace, training, reason) (
            rate({__name__=~"paceline_training_(productive|badput)_seconds_total"}[1h])
          )
          or
          (
            sum by (namespace, training, reason) (
              rate({__name__=~"paceline_server_(productive|lost)_seconds_total"}[1h])
            )
            unless on (namespace, training)
            rate({__name__=~"paceline_training_(productive|badput)_seconds_total"}[1h])
          )
      - record: training_reason:paceline_lost:ratio1h
        expr: |
          training_reason:paceline_time_seconds:rate1h{reason!=""}
            / on (namespace, training) group_left ()
          (sum by (namespace, training) (training_reason:paceline_time_seconds:rate1h) > 0)
      - record: training:paceline_goodput:ratio1h
        expr: |
          (
            sum by (namespace, training) (training_reason:paceline_time_seconds:rate1h{reason=""})
            or
            0 * sum by (namespace, training) (training_reason:paceline_time_seconds:rate1h)
          )
            / (sum by (namespace, training) (training_reason:paceline_time_seconds:rate1h) > 0)

      # Restarts. The first of a kind makes its counter appear with a 1, which `increase` alone does not see. After its
      # own restart the operator counts on; without its labels the counters do not look new then. What `increase`
      # extrapolates is rounded.
      - record: training_role_reason:paceline_training_restarts_total:max
        expr: max by (namespace, training, role, reason) (paceline_training_restarts_total)
      - record: training_role_reason:paceline_training_restarts:increase1h
        expr: |
          round(
            (
              training_role_reason:paceline_training_restarts_total:max
              unless max_over_time(training_role_reason:paceline_training_restarts_total:max[1h] offset 1h)
            )
            or
            increase(training_role_reason:paceline_training_restarts_total:max[1h])
          )

  - name: paceline.alerts
    interval: 30s
    rules:
      - alert: PacelineWorkerStraggling
        expr: |
          training_worker:paceline_lag_share:ratio5m > 0.5
          and on (namespace, training, worker)
          (
            training_worker:paceline_lag_per_round_seconds:mean5m
              > on (namespace, training) group_left () (0.2 * training:paceline_round_duration_seconds:mean5m)
          )
          and on (namespace, training) training:paceline_active:group
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Worker {{ $labels.worker }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }}
            causes {{ $value | humanizePercentage }} of the waiting
            {{- with printf
            "training_worker:paceline_lag_per_round_seconds:mean5m{namespace='%s',training='%s',worker='%s'}"
            $labels.namespace $labels.training $labels.worker | query }}:
            it comes {{ . | first | value | humanizeDuration }} late
            {{- end }}
            {{- with printf "training:paceline_round_duration_seconds:mean5m{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            in each round of {{ . | first | value | humanizeDuration }}
            {{- end }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` says whether its data,
            its computing or its network is slow.
            {{- with printf "paceline_server_straggler_cost_ratio{namespace='%s',training='%s',worker='%s'}"
            $labels.namespace $labels.training $labels.worker | query }}
            By the workers' own clocks it is: {{ . | first | label "cause" }}. It costs
            {{ . | first | value | humanizePercentage }} of the throughput.
            {{- end }}
            Then look at the node of its pod.
          runbook_url: docs/runbooks/PacelineWorkerStraggling.md

      - alert: PacelineStalled
        # Both the operator and the workers tell when the last step was: one of them may be out of reach. Fifteen
        # minutes of Running come first, because the last step may have been before a restart; a training that has made
        # none at all is stalled when they are over.
        expr: |
          (
            (
              time() - max by (namespace, training) (
                (paceline_training_last_step_timestamp_seconds or paceline_worker_last_step_timestamp_seconds) > 0
              )
              > on (namespace, training) training:paceline_stall_limit_seconds:median1h
            )
            or
            (
              900 * max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Running"})
              unless on (namespace, training)
              ((paceline_training_last_step_timestamp_seconds or paceline_worker_last_step_timestamp_seconds) > 0)
            )
          )
          and on (namespace, training) training_phase:paceline_training_phase:min15m{phase="Running"}
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} runs, but has made no step for
            {{ $value | humanizeDuration }}
            {{- with printf "training:paceline_stall_limit_seconds:median1h{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            (limit {{ . | first | value | humanizeDuration }})
            {{- end }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows which worker is
            behind and what it does; `kubectl logs` of that worker and of server 0 say why.
          runbook_url: docs/runbooks/PacelineStalled.md

      - alert: PacelineMetricsMissing
        # Servers are scraped at every level; for workers that are not, server 0 speaks.
        expr: |
          max by (namespace, training) (paceline_training_phase{phase="Running"}) == 1
          unless on (namespace, training) (
            paceline_server_connected_workers
            and on (namespace, training) (paceline_worker_info or paceline_server_worker_gradient_latency_seconds)
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} runs, but Prometheus has no metrics of
            its servers or none of its workers: no other alert can see it.
          description: >-
            On the page Targets of Prometheus look for the pods of this training. If they are missing, the PodMonitor
            (or the scrape configuration) does not select them; if they are down, a network policy may keep Prometheus
            out (value `metrics.from` of the chart).
          runbook_url: docs/runbooks/PacelineMetricsMissing.md

      - alert: PacelineOperatorBlind
        # The operator lists everything each minute and notices what a watch did not tell. The range keeps the last time
        # of an operator that is gone, and `for` waits for the first scrape of one that has just come.
        expr: |
          time() - max by (namespace, resource) (
            max_over_time(paceline_operator_last_watch_event_timestamp_seconds[1d])
          ) > 900
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            The operator{{ with $labels.namespace }} in {{ . }}{{ end }} has heard nothing of {{ $labels.resource }}
            for {{ $value | humanizeDuration }}.
          description: >-
            Trainings go on, but none is begun, mended or ended. `kubectl get pods
            {{- with $labels.namespace }} -n {{ . }}{{ end }}` shows whether the operator runs, its log why it hears
            nothing; deleting its pod is harmless and often enough.
          runbook_url: docs/runbooks/PacelineOperatorBlind.md

      # In the three rules below a counter appears with the first thing that it counts, which `increase` alone does not
      # see: one that did not exist in the hour before the last 10 minutes counts from 0.
      - alert: PacelineNonFiniteGradients
        expr: |
          max by (namespace, training, worker) (
            sum by (namespace, training, worker) (
              (
                paceline_server_gradients_rejected_total{reason="nonfinite"}
                unless max_over_time(paceline_server_gradients_rejected_total{reason="nonfinite"}[1h] offset 10m)
              )
              or increase(paceline_server_gradients_rejected_total{reason="nonfinite"}[10m])
            )
            or
            sum by (namespace, training, worker, where) (
              (paceline_worker_nonfinite_total unless max_over_time(paceline_worker_nonfinite_total[1h] offset 10m))
              or increase(paceline_worker_nonfinite_total[10m])
            )
          ) > 0
          and on (namespace, training) training:paceline_active:group
        labels: {severity: warning}
        annotations:
          summary: >-
            Losses or gradients of worker {{ $labels.worker }} of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }}
            were not finite numbers in the last 10 minutes ({{ $value | printf "%.0f" }} seen).
          description: >-
            One worker alone: look at its data, then at its device. All workers: the learning rate is too high, or
            mixed precision overflows.
          runbook_url: docs/runbooks/PacelineNonFiniteGradients.md

      - alert: PacelineGradientNormRejected
        expr: |
          sum by (namespace, training, worker) (
            (
              paceline_server_gradients_rejected_total{reason="norm"}
              unless max_over_time(paceline_server_gradients_rejected_total{reason="norm"}[1h] offset 10m)
            )
            or increase(paceline_server_gradients_rejected_total{reason="norm"}[10m])
          ) > 0
          and on (namespace, training) training:paceline_active:group
        labels: {severity: warning}
        annotations:
          summary: >-
            Gradients of worker {{ $labels.worker }} of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }}
            were rejected for their norm in the last 10 minutes ({{ $value | printf "%.0f" }} seen).
          description: >-
            Compare paceline_worker_gradient_norm of this worker with the others'. If it stands out, look at its data;
            if all have grown, the training diverges.
          runbook_url: docs/runbooks/PacelineGradientNormRejected.md

      - alert: PacelinePeersRejected
        expr: |
          sum by (namespace, training, server, reason) (
            (
              paceline_server_peers_rejected_total{reason=~"no_credential|bad_mac"}
              unless max_over_time(paceline_server_peers_rejected_total{reason=~"no_credential|bad_mac"}[1h] offset 10m)
            )
            or increase(paceline_server_peers_rejected_total{reason=~"no_credential|bad_mac"}[10m])
          ) > 0
          and on (namespace, training) training:paceline_active:group
        labels: {severity: critical}
        annotations:
          summary: >-
            Server {{ $labels.server }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} turned
            away peers that could not prove who they are ({{ $labels.reason }}, {{ $value | printf "%.0f" }} in the
            last 10 minutes).
          description: >-
            Somebody who is not of this training reaches its servers. Find out who can: the NetworkPolicy of the
            training, and the pods of its namespace. The training itself is not harmed.
          runbook_url: docs/runbooks/PacelinePeersRejected.md

      - alert: PacelineStalenessHigh
        # A gradient is rejected as stale when its staleness is greater than maxStaleness, so a hundredth rejected is a
        # 99th percentile above it: exact, and true beyond the last bucket of the histogram too. With backup workers
        # none may be stale at all, and the slowest worker's gradients are left out on purpose.
        expr: |
          training:paceline_stale_gradients:ratio5m > 0.01
          unless on (namespace, training) paceline_server_max_staleness_steps == 0
          and on (namespace, training) training:paceline_active:group
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the gradients of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} are rejected as too stale
            {{- with printf "paceline_server_max_staleness_steps{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            (maxStaleness is {{ . | first | value | humanize }})
            {{- end }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows whose gradients
            are stale. One worker alone is slow; if all are, maxStaleness is too small for so many workers.
          runbook_url: docs/runbooks/PacelineStalenessHigh.md

      - alert: PacelineOuterGainHigh
        # An update that goes twice as far as the workers went overshoots. Each server tells of its part.
        expr: |
          avg by (namespace, training) (avg_over_time(paceline_server_outer_gain[15m])) > 2
          and on (namespace, training) training:paceline_active:group
        for: 15m
        labels: {severity: info}
        annotations:
          summary: >-
            The updates of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} go
            {{ $value | humanize }} times as far as its workers' steps did.
          description: >-
            The outer momentum amplifies what the workers change alike. If the loss falls slowly or not at all, lower
            parameterServer.localSteps.outer.momentum, or raise localSteps.steps.
          runbook_url: docs/runbooks/PacelineOuterGainHigh.md

      - alert: PacelineServerSaturated
        expr: |
          training_server:paceline_apply:ratio5m > 0.9
          and on (namespace, training) training:paceline_active:group
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Server {{ $labels.server }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} spends
            {{ $value | humanizePercentage }} of its time updating parameters: workers wait for it.
          description: >-
            Compare the servers: if all are busy, raise parameterServer.replicas or their CPU limit; if one is, look at
            its node.
          runbook_url: docs/runbooks/PacelineServerSaturated.md

      - alert: PacelineWorkerMissing
        # `max` first: while the operator is replaced, two pods may tell of the same training.
        expr: |
          (
            max by (namespace, training) (paceline_training_replicas{role="worker", state="desired"})
            - sum by (namespace, training) (
              max by (namespace, training, state) (
                paceline_training_replicas{role="worker", state=~"ready|succeeded"}
              )
            )
          ) > 0
          and on (namespace, training) (paceline_training_phase{phase="Running"} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} goes on without {{ $value | humanize }}
            of its workers
            {{- with printf "training_reason:paceline_training_reason:top5m{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            ({{ . | first | label "reason" }})
            {{- end }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` names the
            worker and says why it is not back.
          runbook_url: docs/runbooks/PacelineWorkerMissing.md

      - alert: PacelineRestartLoop
        expr: |
          sum by (namespace, training) (training_role_reason:paceline_training_restarts:increase1h) > 3
          and on (namespace, training) training:paceline_active:group
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} was restarted
            {{ $value | humanize }} times in the last hour
            {{- with printf
            "sort_desc(training_role_reason:paceline_training_restarts:increase1h{namespace='%s',training='%s'} > 0)"
            $labels.namespace $labels.training | query }}:
            {{- range $i, $each := . }}{{ if $i }},{{ end }}
            {{ $each | value | humanize }} x {{ $each | label "role" }} {{ $each | label "reason" }}
            {{- end }}
            {{- end }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` lists the
            failures. Without checkpoints every restart of all pods begins at step 0.
          runbook_url: docs/runbooks/PacelineRestartLoop.md

      - alert: PacelinePendingTooLong
        # Not `for: 15m`, which would begin anew with each new reason.
        expr: |
          max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Pending"})
            * on (namespace, training) group_left (reason) training_reason:paceline_training_reason:top5m
          or on (namespace, training)
          max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Pending"})
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} has been pending for more than 15
            minutes{{ with $labels.reason }}: {{ . }}{{ end }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` gives the
            words of the scheduler or of the kubelet, and what to do.
          runbook_url: docs/runbooks/PacelinePendingTooLong.md

      - alert: PacelineCheckpointStale
        # Three that were due and are not there, and five minutes without one: of intervals that are shorter than it
        # takes to write a checkpoint, most are due while another is being written, and left out.
        expr: |
          max by (namespace, training) (paceline_checkpoint_missed) > 2
          unless on (namespace, training)
          (time() - max by (namespace, training) (paceline_checkpoint_last_success_timestamp_seconds) < 300)
          and on (namespace, training) training:paceline_active:group
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The last {{ $value | humanize }} checkpoints of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} were not saved:
            {{- with printf "paceline_checkpoint_last_success_step{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            a restart would go on from step {{ . | first | value | printf "%.0f" }}.
            {{- else }}
            a restart would begin at the beginning.
            {{- end }}
          description: >-
            The log of server 0 says why each could not be saved:
            `kubectl logs {{ $labels.training }}-ps-0{{ with $labels.namespace }} -n {{ . }}{{ end }}`. Most often the
            volume of spec.checkpoint.to is full, or hangs.
          runbook_url: docs/runbooks/PacelineCheckpointStale.md

      - alert: PacelineCheckpointCorrupt
        # The counter appears with the process that goes on from an older one.
        expr: |
          max by (namespace, training) (
            (
              paceline_checkpoint_failures_total{op="restore", reason="checksum"}
              unless max_over_time(paceline_checkpoint_failures_total{op="restore", reason="checksum"}[1h] offset 10m)
            )
            or increase(paceline_checkpoint_failures_total{op="restore", reason="checksum"}[10m])
          ) > 0
          and on (namespace, training) training:paceline_active:group
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} goes on from an older checkpoint: files
            of newer ones are missing or not as they were written ({{ $value | printf "%.0f" }} found).
          description: >-
            Something else writes to the volume of spec.checkpoint.to, or it loses data. The log of server 0 names the
            files; other trainings on this volume may be hit too.
          runbook_url: docs/runbooks/PacelineCheckpointCorrupt.md

      - alert: PacelineGoodputLow
        # The value of an hour ago is there when the training is older than that: a slow start is not worth an alert.
        expr: |
          training:paceline_goodput:ratio1h < 0.7
          and on (namespace, training) (training:paceline_goodput:ratio1h offset 1h)
          and on (namespace, training) training:paceline_active:group
        for: 1h
        labels: {severity: info}
        annotations:
          summary: >-
            Only {{ $value | humanizePercentage }} of the last hour of
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} was productive
            {{- with printf "topk(1, training_reason:paceline_lost:ratio1h{namespace='%s',training='%s'})"
            $labels.namespace $labels.training | query }};
            most was lost to: {{ . | first | label "reason" }} ({{ . | first | value | humanizePercentage }})
            {{- end }}.
          description: >-
            The panel `Where the time went` of the training's dashboard shows every reason; the runbook says what to do
            about each.
          runbook_url: docs/runbooks/PacelineGoodputLow.md
