# Alert rules for Prometheus (docs/problems.md). The Helm chart and docker-compose.yml use this file.
groups:
  - name: sluice
    rules:
      # Every node reports the problems of its whole cluster, so this gives one alert for each kind
      # and severity. It needs no `for`, because the broker has already waited.
      - alert: SluiceProblem
        expr: max by (cluster, namespace, job, kind, severity) (sluiceProblems{job="sluice"}) > 0
        annotations:
          summary: "Sluice reports a problem: {{ $labels.kind }}"
          description: The console and `sluice ctl status` say who is affected and what to do.

      # A broker that does not run cannot report that itself.
      - alert: SluiceDown
        expr: absent(up{job="sluice"}) or max by (cluster, namespace, job) (up{job="sluice"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot reach any Sluice node

      # A node answers Prometheus while it starts, drains or has no storage. A node of an earlier
      # release lacks the metric, and counts as ready.
      - alert: SluiceNotReady
        expr: max by (cluster, namespace, job) (sluiceReady{job="sluice"} or up{job="sluice"} == 1) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No Sluice node is ready for clients

      - alert: SluiceRestarting
        expr: changes(process_start_time_seconds{job="sluice"}[15m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "The Sluice node {{ $labels.instance }} keeps restarting"
