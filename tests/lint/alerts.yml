# Tests of the alert rules, for `promtool test rules`.
rule_files: [../../config/helm/sluice/files/alerts.yml]
tests:
  - name: a problem that two nodes report is one alert, until it clears
    interval: 1m
    input_series:
      - series: sluiceProblems{job="sluice", instance="a", kind="disk-space", severity="critical"}
        values: 0 1 0
      - series: sluiceProblems{job="sluice", instance="b", kind="disk-space", severity="critical"}
        values: 0 1 0
    alert_rule_test:
      - {alertname: SluiceProblem, eval_time: 0m, exp_alerts: []}
      - alertname: SluiceProblem
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: sluice, kind: disk-space, severity: critical}
            exp_annotations:
              summary: "Sluice reports a problem: disk-space"
              description: The console and `sluice ctl status` say who is affected and what to do.
      - {alertname: SluiceProblem, eval_time: 2m, exp_alerts: []}

  - name: Sluice is down when no node answers, and when no node is discovered
    interval: 1m
    input_series:
      - {series: 'up{job="sluice", instance="a"}', values: 0 0 0 0 0 stale}
      - {series: 'up{job="sluice", instance="b"}', values: 1 1 1 0 0 stale}
    alert_rule_test:
      - {alertname: SluiceDown, eval_time: 3m, exp_alerts: []}
      - alertname: SluiceDown
        eval_time: 4m
        exp_alerts: &down
          - exp_labels: {job: sluice, severity: critical}
            exp_annotations: {summary: Prometheus cannot reach any Sluice node}
      - {alertname: SluiceDown, eval_time: 8m, exp_alerts: *down}

  - name: nodes answer, but none is ready, unlike in a rolling restart
    interval: 1m
    input_series:
      - {series: 'up{job="sluice", instance="a"}', values: 1x9}
      - {series: 'up{job="sluice", instance="b"}', values: 1x9}
      - {series: 'up{job="sluice", instance="gone"}', values: 0x9}
      - {series: 'sluiceReady{job="sluice", instance="a"}', values: 0 0 0 1 1 1 0 0 0 0}
      - {series: 'sluiceReady{job="sluice", instance="b"}', values: 1 1 1 0 0 0 0 0 0 1}
    alert_rule_test:
      - {alertname: SluiceNotReady, eval_time: 2m, exp_alerts: []}
      - {alertname: SluiceNotReady, eval_time: 7m, exp_alerts: []}
      - alertname: SluiceNotReady
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: sluice, severity: critical}
            exp_annotations: {summary: No Sluice node is ready for clients}
      - {alertname: SluiceNotReady, eval_time: 9m, exp_alerts: []}

  - name: a node that cannot start beside one of an earlier release is only a problem
    interval: 1m
    input_series:
      - {series: 'up{job="sluice", instance="old"}', values: 1x5}
      - {series: 'up{job="sluice", instance="new"}', values: 1x5}
      - {series: 'sluiceReady{job="sluice", instance="new"}', values: 0x5}
      - series: sluiceProblems{job="sluice", instance="new", kind="cannot-start", severity="critical"}
        values: 0 1x4
    alert_rule_test:
      - {alertname: SluiceNotReady, eval_time: 5m, exp_alerts: []}
      - alertname: SluiceProblem
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: sluice, kind: cannot-start, severity: critical}
            exp_annotations:
              summary: "Sluice reports a problem: cannot-start"
              description: The console and `sluice ctl status` say who is affected and what to do.

  - name: three restarts in a short time
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="sluice", instance="a"}', values: 1 2 3 4}
    alert_rule_test:
      - {alertname: SluiceRestarting, eval_time: 2m, exp_alerts: []}
      - alertname: SluiceRestarting
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: sluice, instance: a, severity: warning}
            exp_annotations: {summary: The Sluice node a keeps restarting}
