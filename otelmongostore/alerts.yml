# Prometheus alert rules for the metrics of otelmongostore. docs/recipes.md says how to respond.
# A query that times out is repeated after 100 s, so a shorter "for" could alert on a single election.
groups:
  - name: mongostore
    rules:
      - alert: MongostoreWorkOverdue
        expr: max by (job, mongostore_store, mongostore_flow_queue) (mongostore_oldest_due_age_seconds) > 300
        for: 3m
      - alert: MongostoreDeadLetters
        expr: max by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead) > 0
        for: 3m
      - alert: MongostoreHandlerHangs
        expr: max by (job, mongostore_store, mongostore_flow_queue) (mongostore_long_running) > 0
        for: 3m
      # No process reports any store, or one store that was reported within a day is missing.
      - alert: MongostoreGaugesMissing
        expr: |
          absent(mongostore_dead)
          or group by (job, mongostore_store, mongostore_flow_queue) (last_over_time(mongostore_dead[1d]))
            unless group by (job, mongostore_store, mongostore_flow_queue) (mongostore_dead)
        for: 3m

  - name: mongostore-flow
    rules:
      - alert: MongostoreRunsFailing
        expr: max by (job, mongostore_flow_queue) (mongostore_flow_failing) > 0
        for: 3m
      - alert: MongostoreScheduleStopped
        expr: max by (job, mongostore_flow_queue) (mongostore_flow_stopped_schedules) > 0
        for: 3m
      - alert: MongostoreQueueUnreadable
        expr: max by (job, mongostore_flow_queue) (mongostore_flow_unreadable) > 0
        for: 3m
      # The counter appears with the first failure, which increase does not count. A failed scrape is no new counter.
      # Remove this rule if FAILED is an ordinary outcome.
      - alert: MongostoreRunFailed
        expr: |
          group by (job, mongostore_flow_queue, mongostore_flow_workflow) (
            increase(mongostore_flow_finished_total{mongostore_flow_status="FAILED"}[5m]) > 0
            or mongostore_flow_finished_total{mongostore_flow_status="FAILED"}
              unless mongostore_flow_finished_total offset 5m
              unless on (job, instance) up offset 5m == 0
          )
