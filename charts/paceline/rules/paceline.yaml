# Recording rules and alerts. Each alert has a runbook in docs/runbooks/, and each rule has tests in tests/rules/.
#
# `namespace` is absent when a training runs without Kubernetes. An absent label matches another absent label.
# Ratios drop zero denominators, because 0/0 is NaN and every comparison with NaN is false.
groups:
  - name: paceline.recording
    interval: 30s
    rules:
      # A training is active if the operator reports it so or, without an operator, while its servers are scraped. A
      # rate outlives its series by its whole range, so every alert about a training also checks this.
      - record: training:paceline_active:group
        expr: |
          group by (namespace, training) (paceline_training_phase{phase=~"Pending|Running|Restarting"} == 1)
          or
          (
            group by (namespace, training) (paceline_server_connected_workers)
            unless on (namespace, training) paceline_training_phase
          )

      # 1 for the phase that a training has been in for 15 minutes without interruption. The range alone would also
      # match a training that is younger or has been deleted.
      - record: training_phase:paceline_training_phase:min15m
        expr: |
          min by (namespace, training, phase) (min_over_time(paceline_training_phase[15m])) == 1
          and on (namespace, training, phase) (paceline_training_phase offset 15m)
          and on (namespace, training, phase) (paceline_training_phase)

      # The most frequent recent reason. Some reasons alternate, such as ErrImagePull and ImagePullBackOff.
      - record: training_reason:paceline_training_reason:top5m
        expr: |
          group by (namespace, training, reason) (
            topk by (namespace, training) (
              1,
              sum by (namespace, training, reason) (sum_over_time(paceline_training_reason[5m]))
            )
          )

      # Gradient latency. At level Aggregated workers are not scraped, and server 0 reports for them.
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
        # `>= 0` drops the NaN of an empty histogram.
        expr: histogram_quantile(0.99, training_le:paceline_gradient_latency_seconds_bucket:rate5m) >= 0

      # Stragglers. Server 0 or the coordinator counts lag and rounds. Workers with under 0.1% of all lag are dropped:
      # with 10,000 workers that is nearly all of them, which saves 20,000 series.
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

      # The phases add up to the step, and both are counted at its end, so this holds for steps longer than the range.
      - record: training:paceline_step_seconds:mean5m
        expr: |
          sum by (namespace, training) (rate(paceline_worker_phase_seconds_total[5m]))
            / (sum by (namespace, training) (rate(paceline_worker_steps_total[5m])) > 0)

      # The stall limit is ten times the median step time of the last hour, so neither this stall nor an earlier one
      # affects it. The minimum is 5 minutes, which also applies to a training without data. The trainer uses the same
      # limit (paceline_core/failures/stalls.py).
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
              or
              0 * training:paceline_active:group
            ),
            300
          )

      # Staleness, in modes that reject late gradients.
      - record: training:paceline_gradient_staleness_steps:p99_5m
        expr: |
          histogram_quantile(
            0.99, sum by (namespace, training, le) (rate(paceline_server_gradient_staleness_steps_bucket[5m]))
          ) >= 0
      - record: training:paceline_stale_gradients:ratio5m
        expr: |
          sum by (namespace, training) (rate(paceline_server_gradients_rejected_total{reason="stale"}[5m]))
            / (sum by (namespace, training) (rate(paceline_server_gradient_staleness_steps_count[5m])) > 0)

      # Fraction of time that a server spends applying updates.
      - record: training_server:paceline_apply:ratio5m
        expr: sum by (namespace, training, server) (rate(paceline_server_apply_seconds_sum[5m]))

      # Time by reason for the loss; productive time has no reason label. The operator sees a training's whole life.
      # Without an operator, server 0 reports its own time. A counter does not exist until its first increment.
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

      # Restarts. A counter first appears with the value 1, which `increase` alone misses. The operator keeps counting
      # after its own restart, and dropping its labels keeps the series from looking new. Rounding removes the
      # extrapolation of `increase`.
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
            it arrives {{ . | first | value | humanizeDuration }} late
            {{- end }}
            {{- with printf "training:paceline_round_duration_seconds:mean5m{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            in each round of {{ . | first | value | humanizeDuration }}
            {{- end }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows whether data
            loading, compute or the network is slow.
            {{- with printf "paceline_server_straggler_cost_ratio{namespace='%s',training='%s',worker='%s'}"
            $labels.namespace $labels.training $labels.worker | query }}
            Cause according to the workers' timers: {{ . | first | label "cause" }}. It costs
            {{ . | first | value | humanizePercentage }} of the throughput.
            {{- end }}
            Then check the pod's node.
          runbook_url: docs/runbooks/PacelineWorkerStraggling.md

      - alert: PacelineTrainingSlowed
        # The average includes slowness that comes in bursts, and the offset leaves out a training's first minutes.
        # A training whose straggler has an alert of its own gets no second one.
        expr: |
          max by (namespace, training, cause) (
            avg_over_time(paceline_server_slowdown_cost_ratio[15m]) > 0.25
            and paceline_server_slowdown_cost_ratio offset 15m
          )
          and on (namespace, training) training:paceline_active:group
          unless on (namespace, training) ALERTS{alertname="PacelineWorkerStraggling"}
        for: 5m
        labels: {severity: info}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} loses
            {{ $value | humanizePercentage }} of its step time to the cause {{ $labels.cause }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows the workers,
            the evidence and what to do.
          runbook_url: docs/runbooks/PacelineTrainingSlowed.md

      - alert: PacelineStalled
        # Both the operator and the workers report the last step's time, because either may be unreachable. The training
        # must have been Running for 15 minutes, because the last step may predate a restart. A training without any
        # step is stalled after those 15 minutes. An observed job has no phase, and counts while it is scraped.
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
          and on (namespace, training) (
            training_phase:paceline_training_phase:min15m{phase="Running"}
            or
            (training:paceline_active:group unless on (namespace, training) paceline_training_phase)
          )
          unless on (namespace, training) paceline_training_reason{reason="NotMeasured"}
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} is running, but has not completed a step
            for {{ $value | humanizeDuration }}
            {{- with printf "training:paceline_stall_limit_seconds:median1h{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            (limit {{ . | first | value | humanizeDuration }})
            {{- end }}.
          description: >-
            `paceline top {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows which worker is
            behind and what it is doing. Check `kubectl logs` of that worker and of server 0 for the cause.
          runbook_url: docs/runbooks/PacelineStalled.md

      - alert: PacelineMetricsMissing
        # Servers are scraped at every level; server 0 reports for workers that are not.
        expr: |
          max by (namespace, training) (paceline_training_phase{phase="Running"}) == 1
          unless on (namespace, training) (
            paceline_server_connected_workers
            and on (namespace, training) (paceline_worker_info or paceline_server_worker_gradient_latency_seconds)
          )
          unless on (namespace, training) paceline_training_reason{reason="NotMeasured"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} is running, but Prometheus has no
            metrics from its servers or from its workers, so other alerts cannot fire.
          description: >-
            Look for this training's pods on the Prometheus Targets page. If they are missing, the PodMonitor
            (or the scrape configuration) does not select them; if they are down, a network policy may be blocking
            Prometheus (chart value `metrics.from`).
          runbook_url: docs/runbooks/PacelineMetricsMissing.md

      - alert: PacelineOperatorBlind
        # The operator relists every minute to detect events that a watch missed. The range keeps the last value of an
        # operator that is gone, and `for` waits for the first scrape of a new one.
        expr: |
          time() - max by (namespace, resource) (
            max_over_time(paceline_operator_last_watch_event_timestamp_seconds[1d])
          ) > 900
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            The operator{{ with $labels.namespace }} in {{ . }}{{ end }} has received no updates about
            {{ $labels.resource }} for {{ $value | humanizeDuration }}.
          description: >-
            Running trainings continue, but none is started, repaired or finished. `kubectl get pods
            {{- with $labels.namespace }} -n {{ . }}{{ end }}` shows whether the operator is running, and its log shows
            why it receives no updates. Deleting its pod is safe and often fixes this.
          runbook_url: docs/runbooks/PacelineOperatorBlind.md

      # In the next three rules, a counter first appears with a nonzero value, which `increase` alone misses. A counter
      # that did not exist in the hour before the last 10 minutes therefore counts from 0.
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
            were NaN or infinite in the last 10 minutes ({{ $value | printf "%.0f" }} seen).
          description: >-
            If one worker is affected, check its data, then its device. If all are, the learning rate is too high, or
            mixed precision overflows.
          runbook_url: docs/runbooks/PacelineNonFiniteGradients.md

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
            Server {{ $labels.server }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} rejected
            peers that failed authentication ({{ $labels.reason }}, {{ $value | printf "%.0f" }} in the last 10
            minutes).
          description: >-
            A client outside this training can reach its servers. Check the training's NetworkPolicy and the pods in its
            namespace. The training itself is not affected.
          runbook_url: docs/runbooks/PacelinePeersRejected.md

      - alert: PacelineStalenessHigh
        # Gradients staler than maxStaleness are rejected, so 1% rejected means that the 99th percentile exceeds it.
        # This is exact, even beyond the histogram's last bucket. Backup workers are excluded: they allow no staleness
        # and drop the slowest gradients on purpose.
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
            are stale. If it is one worker, that worker is slow; if it is all of them, maxStaleness is too small for
            this many workers.
          runbook_url: docs/runbooks/PacelineStalenessHigh.md

      - alert: PacelineOuterGainHigh
        # An update twice as large as the workers' change overshoots. Each server reports on its own shard.
        expr: |
          avg by (namespace, training) (avg_over_time(paceline_server_outer_gain[15m])) > 2
          and on (namespace, training) training:paceline_active:group
        for: 15m
        labels: {severity: info}
        annotations:
          summary: >-
            Updates of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} are {{ $value | humanize }}
            times as large as its workers' merged change.
          description: >-
            The outer momentum amplifies changes that the workers have in common. If the loss falls slowly or not at
            all, lower parameterServer.localSteps.outer.momentum, or raise localSteps.steps.
          runbook_url: docs/runbooks/PacelineOuterGainHigh.md

      - alert: PacelineMemoryGrowing
        # The trainer has already waited for steady growth. The first worker may change, so it is not a label.
        expr: |
          min by (namespace, training) (min_over_time(paceline_server_worker_memory_left_seconds[2m]))
          and on (namespace, training) training:paceline_active:group
        labels: {severity: warning}
        annotations:
          summary: >-
            A worker of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} may run out of memory in
            {{ $value | humanizeDuration }}.
          description: Its memory grows steadily. A higher limit only delays the failure, so look for a leak.
          runbook_url: docs/runbooks/PacelineMemoryGrowing.md

      - alert: PacelineUnhealthy
        # The operator's condition outlives the pods, and the server's series also exists for an observed job.
        # A training may well recover from a spike of its loss.
        expr: |
          max by (namespace, training) (
            paceline_server_health_warning{reason!~"LossSpike|StartedOver|OptimizerNotRestored|ResumeDiffers|SaveOnPodDisk|ProgressNotKept|SaveTooSlow"} == 1
            or paceline_training_condition{condition="Unhealthy", status="True"} == 1
          )
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} has a warning about its health, so its
            model may be useless.
          description: >-
            Its loss diverges, its steps change nothing, its weights are not finite, its replicas have drifted apart, or
            all of its workers read the same batches.
          runbook_url: docs/runbooks/PacelineUnhealthy.md

      - alert: PacelineProgressLost
        # The operator's condition outlives the pods, and the server's series also exists for an observed job.
        expr: |
          max by (namespace, training) (
            paceline_server_health_warning{reason=~"StartedOver|OptimizerNotRestored|ResumeDiffers"} == 1
            or paceline_training_condition{condition="ProgressLost", status="True"} == 1
          )
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} has lost its work in a restart.
          description: >-
            Its script started over, or restored only a part of its state. It will do so again at each restart.
            The condition ProgressLost says what was lost, and how to resume.
          runbook_url: docs/runbooks/PacelineProgressLost.md

      - alert: PacelineServerSaturated
        # Only servers with embedding tables have pulls.
        expr: |
          (
            training_server:paceline_apply:ratio5m
              + sum by (namespace, training, server) (rate(paceline_server_pull_seconds_sum[5m]))
            or training_server:paceline_apply:ratio5m
          ) > 0.9
          and on (namespace, training) training:paceline_active:group
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Server {{ $labels.server }} of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} spends
            {{ $value | humanizePercentage }} of its time on updates and pulls, so workers wait for it.
          description: >-
            Compare the servers: if all are busy, raise parameterServer.replicas or their CPU limit; if only one is,
            check its node.
          runbook_url: docs/runbooks/PacelineServerSaturated.md

      - alert: PacelineWorkerMissing
        # `max` first: during an operator rollout, two pods may report the same training.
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
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} is running without
            {{ $value | humanize }} of its workers
            {{- with printf "training_reason:paceline_training_reason:top5m{namespace='%s',training='%s'}"
            $labels.namespace $labels.training | query }}
            ({{ . | first | label "reason" }})
            {{- end }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` names the
            worker and shows why it has not rejoined.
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
            failures. Without checkpoints, every full restart starts from step 0.
          runbook_url: docs/runbooks/PacelineRestartLoop.md

      - alert: PacelineTrainingFailed
        # A failed training may be kept, so the alert ends once it has been Failed for a whole day. The offset alone
        # would hide the failure of a retry with the same name. Its range bridges gaps in the operator's series.
        expr: |
          group by (namespace, training, reason) (
            paceline_training_reason and ignoring (phase, reason) (paceline_training_phase{phase="Failed"} == 1)
          )
          unless on (namespace, training) (
            min by (namespace, training) (min_over_time(paceline_training_phase{phase="Failed"}[1d])) == 1
            and on (namespace, training) max_over_time(paceline_training_phase{phase="Failed"}[1h] offset 1d)
          )
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} has failed: {{ $labels.reason }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` explains the
            failure. The operator does not restart a failed training.
          runbook_url: docs/runbooks/PacelineTrainingFailed.md

      - alert: PacelineNodeHardwareFault
        # The node stays broken after the training has finished, so it need not be active. The range keeps the fault of
        # a training that has been deleted.
        expr: |
          time() - max by (node) (
            max_over_time(paceline_training_last_incident_timestamp_seconds{cause="hardware", node!=""}[1h])
          ) < 3600
        labels: {severity: warning}
        annotations:
          summary: A training had a hardware fault on node {{ $labels.node }} {{ $value | humanizeDuration }} ago.
          description: >-
            Check `kubectl describe node {{ $labels.node }}` and the node's kernel log. If the hardware is broken, keep
            other jobs off it with `kubectl cordon {{ $labels.node }}`.
          runbook_url: docs/runbooks/PacelineNodeHardwareFault.md

      - alert: PacelinePendingTooLong
        # Not `for: 15m`, which would restart with each new reason.
        expr: |
          max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Pending"})
            * on (namespace, training) group_left (reason) training_reason:paceline_training_reason:top5m
          or on (namespace, training)
          max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Pending"})
          or on (namespace, training)
          max by (namespace, training) (training_phase:paceline_training_phase:min15m{phase="Suspended"})
            * on (namespace, training) group_left (reason)
            training_reason:paceline_training_reason:top5m{reason=~"QueueUnavailable|WorkloadDeactivated"}
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} has been pending for more than 15
            minutes{{ with $labels.reason }}: {{ . }}{{ end }}.
          description: >-
            `kubectl describe dt {{ $labels.training }}{{ with $labels.namespace }} -n {{ . }}{{ end }}` shows the
            scheduler's or kubelet's message, and what to do.
          runbook_url: docs/runbooks/PacelinePendingTooLong.md

      - alert: PacelineCheckpointStale
        # Require three missed checkpoints and five minutes without one. If the interval is shorter than a save takes,
        # most checkpoints fall due during another save and are skipped.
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
            a restart would resume from step {{ . | first | value | printf "%.0f" }}.
            {{- else }}
            a restart would start from step 0.
            {{- end }}
          description: >-
            The log of server 0 shows why each save failed:
            `kubectl logs {{ $labels.training }}-ps-0{{ with $labels.namespace }} -n {{ . }}{{ end }}`. Usually the
            volume of spec.checkpoint.to is full or unresponsive.
          runbook_url: docs/runbooks/PacelineCheckpointStale.md

      - alert: PacelineCheckpointCorrupt
        # The counter appears with the process that resumes from an older checkpoint.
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
            {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.training }} resumed from an older checkpoint,
            because newer ones have missing or corrupt files ({{ $value | printf "%.0f" }} found).
          description: >-
            Something else writes to the volume of spec.checkpoint.to, or the volume is losing data. The log of server 0
            names the files; other trainings on this volume may be affected too.
          runbook_url: docs/runbooks/PacelineCheckpointCorrupt.md

      - alert: PacelineGoodputLow
        # The offset requires the training to be an hour old, so that a slow start does not alert.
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
            the largest loss was {{ . | first | label "reason" }} ({{ . | first | value | humanizePercentage }})
            {{- end }}.
          description: >-
            The `Where the time went` panel on the training's dashboard shows every reason; the runbook says what to do
            about each.
          runbook_url: docs/runbooks/PacelineGoodputLow.md
