# Cases for `promtool test rules`. Pod `a` is the first leader, and pod `b` is the standby. The test writes rules.yaml.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: warning conditions fire only if they last, also across a change of leader
    interval: 1m
    input_series:
      - series: deepseekjob_job_warning{namespace="team", name="hung", reason="NoProgress", pod="a"}
        values: 1x2 stale
      - series: deepseekjob_job_warning{namespace="team", name="hung", reason="NoProgress", pod="b"}
        values: _x3 1x8 stale
      - series: deepseekjob_job_warning{namespace="team", name="restarted", reason="NoProgress", pod="a"}
        values: 1x2 stale
      - series: deepseekjob_job_warning{namespace="team", name="no-store", reason="CheckpointStale", pod="a"}
        values: 1x20
      - series: deepseekjob_job_warning{namespace="team", name="tcp", reason="TransportDegraded", pod="a"}
        values: 1x20
    alert_rule_test:
      - {eval_time: 4m, alertname: DeepSeekJobNotProgressing}
      - eval_time: 5m
        alertname: DeepSeekJobNotProgressing
        exp_alerts:
          - exp_labels: {namespace: team, name: hung, severity: critical}
            exp_annotations:
              summary: Training has stalled.
              description: >-
                No rank of job team/hung is making progress, and the job has not been restarted.
                Run: kubectl deepseek diagnostics hung -n team
              runbook_url: https://docs.example.com/monitoring/#deepseekjobnotprogressing
      - {eval_time: 13m, alertname: DeepSeekJobNotProgressing}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", namespace="team"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="DeepSeekJobNotProgressing", name="hung"}', value: 1}
          - {labels: '{alertname="DeepSeekJobNotUsingRdma", name="tcp"}', value: 1}
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", namespace="team"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="DeepSeekJobCheckpointsBehind", name="no-store"}', value: 1}
          - {labels: '{alertname="DeepSeekJobNotUsingRdma", name="tcp"}', value: 1}

  - name: a crash loop is three recent failures, and every failed job is a warning
    interval: 1m
    input_series:
      - series: deepseekjob_job_restarts_total{namespace="team", name="looping", class="software", pod="a"}
        values: 0x4 1x4 2x4 stale
      - series: deepseekjob_job_restarts_total{namespace="team", name="looping", class="software", pod="b"}
        values: _x15 2x2 3x60
      - series: deepseekjob_job_restarts_total{namespace="team", name="twice", class="software", pod="a"}
        values: 0x4 1x4 2x60
      - series: deepseekjob_job_restarts_total{namespace="team", name="drained", class="disruption", pod="a"}
        values: 0+1x60
      - series: deepseekjob_job_restarts_total{namespace="team", name="done", class="software", pod="a"}
        values: 0+1x5 5x55
      # A new leader reports the old count, which is not an increase.
      - series: deepseekjob_job_restarts_total{namespace="team", name="old", class="software", pod="b"}
        values: _x15 9x45
      - {series: 'deepseekjob_job_state{namespace="team", name="looping", state="Running"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="twice", state="Running"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="drained", state="Running"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="old", state="Running"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="done", state="Complete"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="dead", state="Failed", reason="CrashLoop"}', values: 1x60}
      - {series: 'deepseekjob_job_state{namespace="team", name="nan", state="Failed", reason="Diverged"}', values: 1x60}
    promql_expr_test:
      - expr: count by (name) (ALERTS{alertname="DeepSeekJobCrashLooping", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{name="looping"}', value: 1}]
      - expr: count by (alertname, name, severity) (ALERTS{alertstate="firing", namespace="team"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="DeepSeekJobFailed", name="dead", severity="warning"}', value: 1}
          - {labels: '{alertname="DeepSeekJobFailed", name="nan", severity="warning"}', value: 1}

  - name: a blocked job warns after ten minutes, even if its reason changes
    interval: 1m
    input_series:
      - {series: 'deepseekjob_job_blocked{namespace="team", name="typo", reason="ImageUnavailable"}', values: 1x4 stale}
      - {series: 'deepseekjob_job_blocked{namespace="team", name="typo", reason="StoreRefused"}', values: _x5 1x20}
      - {series: 'deepseekjob_job_blocked{namespace="team", name="scaling", reason="Unschedulable"}', values: 1x6 stale}
    promql_expr_test:
      - expr: count by (name, severity) (ALERTS{alertname="DeepSeekJobBlocked", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{name="typo", severity="warning"}', value: 1}]

  - name: a low ETTR matters only while the job is active
    interval: 1m
    input_series:
      - {series: 'deepseekjob_job_ettr_last_hour_ratio{namespace="team", name="slow"}', values: 0.6x40}
      - {series: 'deepseekjob_job_ettr_last_hour_ratio{namespace="team", name="good"}', values: 0.95x40}
      - {series: 'deepseekjob_job_ettr_last_hour_ratio{namespace="team", name="done"}', values: 0.6x40}
      - {series: 'deepseekjob_job_state{namespace="team", name="slow", state="Running"}', values: 1x14 stale}
      - {series: 'deepseekjob_job_state{namespace="team", name="slow", state="Restarting"}', values: _x15 1x25}
      - {series: 'deepseekjob_job_state{namespace="team", name="good", state="Running"}', values: 1x40}
      - {series: 'deepseekjob_job_state{namespace="team", name="done", state="Complete"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 29m, alertname: DeepSeekJobLowEttr}
      - eval_time: 30m
        alertname: DeepSeekJobLowEttr
        exp_alerts:
          - exp_labels: {namespace: team, name: slow, severity: warning}
            exp_annotations:
              summary: A job loses much of its time.
              description: >-
                Job team/slow spent only 60% of the last hour on productive training.
                Run: kubectl deepseek status slow --history -n team
              runbook_url: https://docs.example.com/monitoring/#deepseekjoblowettr

  - name: an unmanaged job alerts
    interval: 1m
    input_series:
      - {series: 'deepseekjob_leader{pod="a"}', values: 1x9}
      - {series: 'deepseekjob_job_unmanaged{namespace="team", name="lost"}', values: 1x9}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="DeepSeekJobUnmanaged", name="lost"}', value: 1}]

  - name: a failover is no outage, but a standby that does not take over is
    interval: 1m
    input_series:
      - {series: 'deepseekjob_leader{pod="a"}', values: 1x9 stale}
      - {series: 'deepseekjob_leader{pod="b"}', values: 0x10 1x9 0x9 stale}
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 25m
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples: [{labels: '{alertname="DeepSeekJobOperatorDown", namespace="system"}', value: 1}]
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{alertname="DeepSeekJobOperatorDown", namespace="system"}', value: 1}]
