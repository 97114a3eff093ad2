# Run with "make test/alerts". The samples are one minute apart, as with Prometheus's default settings.
rule_files: [alerts.yml]
tests:
  - name: each gauge raises its alert, and clears it
    interval: 1m
    input_series:
      - {series: mongostore_oldest_due_age_seconds, values: 301x9 1x9}
      - {series: mongostore_dead, values: 1x9 0x9}
      - {series: mongostore_long_running, values: 1x9 0x9}
      - {series: mongostore_flow_failing, values: 1x9 0x9}
      - {series: mongostore_flow_stopped_schedules, values: 1x9 0x9}
      - {series: mongostore_flow_unreadable, values: 1x9 0x9}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: "{}", value: 6}]}
      - {expr: ALERTS, eval_time: 10m}

  - name: a handler alerts once it has been failing for an hour, also across a gap
    interval: 1m
    input_series:
      - {series: 'mongostore_oldest_failure_age_seconds{mongostore_store="outbox"}', values: 0+60x69 stale _ 4320 0}
    alert_rule_test:
      - {alertname: MongostoreHandlerFailing, eval_time: 60m}
      - alertname: MongostoreHandlerFailing
        eval_time: 66m
        exp_alerts:
          - exp_labels: {severity: warning, mongostore_store: outbox}
            exp_annotations: &handlerFailing
              summary: A handler has been failing for over an hour.
              runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-handler-fails
      - alertname: MongostoreHandlerFailing
        eval_time: 72m
        exp_alerts:
          - exp_labels: {severity: warning, mongostore_store: outbox}
            exp_annotations: *handlerFailing
      - {alertname: MongostoreHandlerFailing, eval_time: 73m}

  - name: a long wait for a limit alerts, and so does a limit that can no longer be read
    interval: 1m
    input_series:
      - {series: mongostore_dead, values: 0x30}
      - {series: 'mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_queue="a", mongostore_flow_limit="m"}', values: 0+60x29 0}
      - {series: 'mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_queue="b", mongostore_flow_limit="m"}', values: 60x24 stale}
      - {series: 'mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_limit="m"}', values: 0 stale} # the default queue
      - {series: 'mongostore_flow_limit_oldest_wait_age_seconds{mongostore_flow_limit="x"}', values: 0x30}
    alert_rule_test:
      - {alertname: MongostoreLimitWaitLong, eval_time: 15m}
      - alertname: MongostoreLimitWaitLong
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, mongostore_flow_queue: a, mongostore_flow_limit: m}
            exp_annotations: &limitWaitLong
              summary: A run or step has waited for a limit for over 15 minutes.
              runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#a-run-waits-for-a-limit
      - {alertname: MongostoreLimitWaitLong, eval_time: 30m}
      - alertname: MongostoreGaugesMissing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, mongostore_flow_queue: b, mongostore_flow_limit: m}
            exp_annotations: &gaugesMissing
              summary: The gauges of a store or limit are missing, so its other alerts cannot fire.
              runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#gauges-are-missing
          - exp_labels: {severity: critical, mongostore_flow_limit: m}
            exp_annotations: *gaugesMissing

  - name: short gaps neither raise nor reset an alert
    interval: 1m
    input_series:
      - {series: mongostore_dead, values: 5 stale _ 5 stale _ 5 stale _ 5}
      - {series: mongostore_flow_unreadable, values: 0 1 1 0 1 1 0 1 1 0}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 9m
        exp_samples: [{labels: '{alertname="MongostoreDeadLetters", alertstate="firing", severity="warning"}', value: 5}]

  - name: timeouts that reset the other alerts raise their own
    interval: 1m
    input_series:
      - {series: mongostore_dead, values: 5 stale _ _ _ 5 stale _ _ _ 5}
      - {series: mongostore_flow_unreadable, values: 0 1 1 1 1 0 1 1 1 1 0}
    alert_rule_test:
      - alertname: MongostoreGaugesMissing
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: *gaugesMissing
      - alertname: MongostoreQueueUnreadable
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: &queueUnreadable
              summary: The query for the gauges of a workflow queue fails, so alerts on those gauges cannot fire.
              runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#gauges-are-missing

  - name: a missing store alerts, but a replaced process does not
    interval: 1m
    input_series:
      - {series: 'mongostore_dead{mongostore_store="outbox", instance="old"}', values: 0 stale}
      - {series: 'mongostore_dead{mongostore_store="flow", instance="old"}', values: 0 stale}
      - {series: 'mongostore_dead{mongostore_store="flow", instance="new"}', values: _ _ 0x9}
    alert_rule_test:
      - alertname: MongostoreGaugesMissing
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, mongostore_store: outbox}
            exp_annotations: *gaugesMissing

  - name: only new failed runs alert
    interval: 1m
    input_series:
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="first"}', values: _x30 1x30}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="second"}', values: 1x29 2x30}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="in a gap"}', values: 3x19 stale _x9 9x30}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="only a gap"}', values: 3x19 stale _x9 3x30}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="restart"}', values: 1x60}
      - {series: 'process_start_time_seconds{job="restart"}', values: 0x29 1790x30}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="FAILED", job="long after a restart"}', values: 1x9 stale _x19 1x30}
      - {series: 'process_start_time_seconds{job="long after a restart"}', values: 0x9 590x50}
      - {series: 'up{job="long after a restart"}', values: 1x60}
      - {series: 'mongostore_flow_finished_total{mongostore_flow_status="DONE", job="done"}', values: 0+1x60}
    alert_rule_test:
      - {alertname: MongostoreRunFailed, eval_time: 29m}
      - alertname: MongostoreRunFailed
        eval_time: 31m
        exp_alerts:
          - exp_labels: {severity: warning, job: first}
            exp_annotations: &runFailed
              summary: A workflow run has ended with the status FAILED.
              runbook_url: https://github.com/execstore/mongostore/blob/main/docs/runbook.md#runs-have-failed
          - exp_labels: {severity: warning, job: second}
            exp_annotations: *runFailed
          - exp_labels: {severity: warning, job: in a gap}
            exp_annotations: *runFailed
          - exp_labels: {severity: warning, job: restart}
            exp_annotations: *runFailed
          - exp_labels: {severity: warning, job: long after a restart}
            exp_annotations: *runFailed
      - {alertname: MongostoreRunFailed, eval_time: 45m}

  - name: the last value of a replaced process raises no alert
    interval: 1m
    input_series:
      - {series: 'mongostore_dead{instance="old"}', values: 1 1 1 stale}
      - {series: 'mongostore_dead{instance="new"}', values: _ _ _ 0x9}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 10m}
