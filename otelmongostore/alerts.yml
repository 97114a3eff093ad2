# Prometheus alert rules for the metrics of otelmongostore. Each rule's runbook_url says how to respond.
# The severity is critical if work is not being done or cannot be observed, and warning otherwise.
# If Telemetry.Attributes tells your stores apart, add those labels to each "by".
#
# After a query times out, its gauges are absent for 100 s. last_over_time keeps that gap from resetting an alert,
# and "for" keeps it from raising one. Two timeouts in a row raise MongostoreGaugesMissing or MongostoreQueueUnreadable.
# The times assume a scrape interval of at most a minute.
groups:
  - name: mongostore
    rules:
      - alert: MongostoreWorkOverdue
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_oldest_due_age_seconds)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_oldest_due_age_seconds[4m]))) > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Work has been due for over 5 minutes, and no worker has taken it.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#work-is-overdue
      - alert: MongostoreDeadLetters
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_dead[4m]))) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Failed work has become a dead letter, and is no longer retried.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#dead-letters
      - alert: MongostoreHandlerHangs
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_long_running)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_long_running[4m]))) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A handler has been running for longer than expected.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-handler-hangs
      # An entry or delivery is still pending an hour after its first failure.
      - alert: MongostoreHandlerFailing
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_oldest_failure_age_seconds)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_oldest_failure_age_seconds[4m]))) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A handler has been failing for over an hour.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-handler-fails
      # No process reports any store, or a store or limit that was reported within a day is missing. Silence it for a retired queue.
      - alert: MongostoreGaugesMissing
        expr: |
          absent(mongostore_dead)
          or group by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_dead[1d]))
            unless group by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead)
          or group by (job, mongostore_flow_queue, mongostore_flow_limit)
              (last_over_time(mongostore_flow_limit_oldest_wait_age_seconds[1d]))
            unless group by (job, mongostore_flow_queue, mongostore_flow_limit) (mongostore_flow_limit_oldest_wait_age_seconds)
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: The gauges of a store or limit are missing, so its other alerts cannot fire.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#gauges-are-missing

  - name: mongostore-flow
    rules:
      - alert: MongostoreRunsFailing
        expr: |
          (max by (job, mongostore_flow_queue) (mongostore_flow_failing)
            or max by (job, mongostore_flow_queue) (last_over_time(mongostore_flow_failing[4m]))) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Workflow runs are blocked, or their steps keep failing.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#runs-are-failing
      - alert: MongostoreScheduleStopped
        expr: |
          (max by (job, mongostore_flow_queue) (mongostore_flow_stopped_schedules)
            or max by (job, mongostore_flow_queue) (last_over_time(mongostore_flow_stopped_schedules[4m]))) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A schedule has stopped, and starts no runs.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-schedule-has-stopped
      # A run or step has waited 15 minutes for a slot. Raise the time for a limit under which long waits are normal.
      - alert: MongostoreLimitWaitLong
        expr: |
          (max by (job, mongostore_flow_queue, mongostore_flow_limit) (mongostore_flow_limit_oldest_wait_age_seconds)
            or max by (job, mongostore_flow_queue, mongostore_flow_limit)
              (last_over_time(mongostore_flow_limit_oldest_wait_age_seconds[4m]))) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A run or step has waited for a limit for over 15 minutes.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-run-waits-for-a-limit
      - alert: MongostoreQueueUnreadable
        expr: max by (job, mongostore_flow_queue) (mongostore_flow_unreadable) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: The query for the gauges of a workflow queue fails, so alerts on those gauges cannot fire.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#gauges-are-missing
      # A process's counter appears with its first failure, which increase does not count. The other conditions find a counter
      # that is new or changed during a gap, one that has reappeared after a restart, and one in a process that has just started.
      # A Prometheus without history reports the old failures once. Remove this rule if FAILED is an ordinary outcome.
      - alert: MongostoreRunFailed
        expr: |
          group by (job, mongostore_flow_queue, mongostore_flow_workflow) (
            increase(mongostore_flow_finished_total{mongostore_flow_status="FAILED"}[5m]) > 0
            or (mongostore_flow_finished_total{mongostore_flow_status="FAILED"}
              unless mongostore_flow_finished_total == last_over_time(mongostore_flow_finished_total[1d] offset 5m))
            or (mongostore_flow_finished_total{mongostore_flow_status="FAILED"}
              unless mongostore_flow_finished_total offset 5m and on (job, instance) up offset 5m == 1)
            or (mongostore_flow_finished_total{mongostore_flow_status="FAILED"}
              and on (job, instance) time() - process_start_time_seconds < 600)
          )
        labels:
          severity: warning
        annotations:
          summary: A workflow run has ended with the status FAILED.
          runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#runs-have-failed
