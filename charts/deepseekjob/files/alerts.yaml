# Prometheus alerting rules. The chart wraps them in a PrometheusRule, and a plain Prometheus can load this file as it is.
# Each rule aggregates away the operator's pod, so that an alert keeps its identity when another replica becomes the leader.
groups:
  - name: deepseekjob
    rules:
      - alert: DeepSeekJobNotProgressing
        expr: max by (namespace, name) (deepseekjob_job_warning{reason="NoProgress"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Training has stalled.
          description: >-
            No rank of job {{ $labels.namespace }}/{{ $labels.name }} is making progress, and the job has not been restarted.
            Run: kubectl deepseek diagnostics {{ $labels.name }} -n {{ $labels.namespace }}

      - alert: DeepSeekJobCrashLooping
        expr: |-
          sum by (namespace, name) (increase(deepseekjob_job_restarts_total{class!="disruption"}[30m])) >= 3
          and on (namespace, name) deepseekjob_job_state{state!~"Complete|Failed|Suspended"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A job keeps failing.
          description: >-
            Job {{ $labels.namespace }}/{{ $labels.name }} has failed repeatedly.
            Run: kubectl deepseek status {{ $labels.name }} --history -n {{ $labels.namespace }}

      - alert: DeepSeekJobFailed
        expr: max by (namespace, name, reason) (deepseekjob_job_state{state="Failed"}) == 1
        labels:
          severity: warning
        annotations:
          summary: A job has failed.
          description: >-
            Job {{ $labels.namespace }}/{{ $labels.name }} has failed with the reason {{ $labels.reason }}, and is not restarted.
            Run: kubectl deepseek status {{ $labels.name }} -n {{ $labels.namespace }}

      - alert: DeepSeekJobBlocked
        expr: max by (namespace, name) (deepseekjob_job_blocked) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A job cannot start.
          description: >-
            Job {{ $labels.namespace }}/{{ $labels.name }} cannot start until someone corrects a problem.
            Run: kubectl deepseek status {{ $labels.name }} -n {{ $labels.namespace }}

      - alert: DeepSeekJobCheckpointsBehind
        expr: max by (namespace, name) (deepseekjob_job_warning{reason="CheckpointStale"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The stored checkpoint is stale.
          description: >-
            Checkpoint uploads of job {{ $labels.namespace }}/{{ $labels.name }} are failing or too slow, so losing a node would
            lose more steps than usual. Run: kubectl deepseek status {{ $labels.name }} -n {{ $labels.namespace }}

      - alert: DeepSeekJobNotUsingRdma
        expr: max by (namespace, name) (deepseekjob_job_warning{reason="TransportDegraded"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The transport between pods is degraded.
          description: >-
            The pods of job {{ $labels.namespace }}/{{ $labels.name }} communicate over TCP sockets instead of RDMA.
            Run: kubectl deepseek doctor {{ $labels.name }} -n {{ $labels.namespace }}

      - alert: DeepSeekJobLowEttr
        expr: |-
          max by (namespace, name) (deepseekjob_job_ettr_last_hour_ratio) < 0.8
          and on (namespace, name) deepseekjob_job_state{state=~"Running|Restarting"}
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A job loses much of its time.
          description: >-
            Job {{ $labels.namespace }}/{{ $labels.name }} spent only {{ $value | humanizePercentage }} of the last hour on
            productive training. Run: kubectl deepseek status {{ $labels.name }} --history -n {{ $labels.namespace }}

      - alert: DeepSeekJobUnmanaged
        expr: max by (namespace, name) (deepseekjob_job_unmanaged) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The operator cannot manage a job.
          description: >-
            Job {{ $labels.namespace }}/{{ $labels.name }} is not restarted after failures, and its status is out of date.
            Run: kubectl deepseek status {{ $labels.name }} -n {{ $labels.namespace }}

      # A standby replica answers scrapes, so `up` does not show whether jobs are managed.
      - alert: DeepSeekJobOperatorDown
        expr: absent(deepseekjob_leader == 1)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No DeepSeekJob operator is managing jobs.
          description: >-
            Prometheus sees no leading operator. Jobs keep training, but they are not restarted after failures, and no other
            DeepSeekJob alert can fire. Run: kubectl deepseek doctor
