# Prometheus alert rules for the metrics of otelmongostore. docs/recipes.md says how to respond.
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
      - alert: MongostoreDeadLetters
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_dead[4m]))) > 0
        for: 5m
      - alert: MongostoreHandlerHangs
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_long_running)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_long_running[4m]))) > 0
        for: 5m
      # An entry or delivery is still pending an hour after its first failure.
      - alert: MongostoreHandlerFailing
        expr: |
          (max by (job, mongostore_store, mongostore_flow_queue) (mongostore_oldest_failure_age_seconds)
            or max by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_oldest_failure_age_seconds[4m]))) > 3600
        for: 5m
      # No process reports any store, or a store or limit that was reported within a day is missing. Silence it for a retired queue.
      # A limit without a queue label matches any queue, because earlier releases omit that label.
      - alert: MongostoreGaugesMissing
        expr: |
          absent(mongostore_dead)
          or group by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_dead[1d]))
            unless group by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead)
          or group by (job, mongostore_flow_limit)
              (last_over_time(mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_queue=""}[1d]))
            unless group by (job, mongostore_flow_limit) (mongostore_flow_limit_oldest_wait_age_seconds)
          or group by (job, mongostore_flow_queue, mongostore_flow_limit)
              (last_over_time(mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_queue!=""}[1d]))
            unless group by (job, mongostore_flow_queue, mongostore_flow_limit) (mongostore_flow_limit_oldest_wait_age_seconds)
        for: 3m

  - name: mongostore-flow
    rules:
      - alert: MongostoreRunsFailing
        expr: |
          (max by (job, mongostore_flow_queue) (mongostore_flow_failing)
            or max by (job, mongostore_flow_queue) (last_over_time(mongostore_flow_failing[4m]))) > 0
        for: 5m
      - alert: MongostoreScheduleStopped
        expr: |
          (max by (job, mongostore_flow_queue) (mongostore_flow_stopped_schedules)
            or max by (job, mongostore_flow_queue) (last_over_time(mongostore_flow_stopped_schedules[4m]))) > 0
        for: 5m
      # A run or step has waited 15 minutes for a slot. Raise the time for a limit under which long waits are normal.
      - alert: MongostoreLimitWaitLong
        expr: |
          (max by (job, mongostore_flow_queue, mongostore_flow_limit) (mongostore_flow_limit_oldest_wait_age_seconds)
            or max by (job, mongostore_flow_queue, mongostore_flow_limit)
              (last_over_time(mongostore_flow_limit_oldest_wait_age_seconds[4m]))) > 900
        for: 5m
      - alert: MongostoreQueueUnreadable
        expr: max by (job, mongostore_flow_queue) (mongostore_flow_unreadable) > 0
        for: 3m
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
