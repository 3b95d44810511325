# Unit tests for alerts.yml: promtool test rules alerts_test.yml
rule_files:
  - alerts.yml

tests:
  - name: only a failed scrape of kvtop alerts
    interval: 1m
    input_series:
      - series: 'up{job="kvtop", instance="a"}'
        values: 0x5
      - series: 'up{job="kvtop", instance="b"}'
        values: 1x5
      - series: 'up{job="other", instance="c"}'
        values: 0x5
    alert_rule_test:
      - alertname: KvtopDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kvtop, instance: a, severity: warning}
            exp_annotations:
              summary: kvtop on a does not respond

  - name: a cluster on other machines is not a missing target
    interval: 1m
    input_series:
      - series: 'kvtop_targets{instance="a"}'
        values: 0x5
      - series: 'kvtop_targets{instance="b"}'
        values: 2x5
      - series: 'kvtop_targets{instance="c"}'
        values: 0x5
      - series: 'kvtop_raft_node_up{instance="c", node="db1:2379"}'
        values: 1x5
    alert_rule_test:
      - alertname: KvtopTargetMissing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: The service that a watches is not running

  - name: a finding alerts once it has lasted
    interval: 1m
    input_series:
      - series: 'kvtop_finding_active{instance="a", rule="no-quorum", severity="critical"}'
        values: _x8 1x3
      - series: 'kvtop_finding_active{instance="a", rule="host-cpu-saturated", severity="warning"}'
        values: 1x11
      - series: 'kvtop_finding_active{instance="a", rule="node-lagging", severity="warning"}'
        values: _x8 1x3
    alert_rule_test:
      - alertname: KvtopCriticalFinding
        eval_time: 11m
        exp_alerts:
          - exp_labels: {instance: a, rule: no-quorum, severity: critical}
            exp_annotations:
              summary: kvtop reports no-quorum on a
      - alertname: KvtopPersistentFinding
        eval_time: 11m
        exp_alerts:
          - exp_labels: {instance: a, rule: host-cpu-saturated, severity: warning}
            exp_annotations:
              summary: kvtop reports host-cpu-saturated on a

  - name: neither a busy nor a nearly idle program is starved
    interval: 1m
    input_series:
      - series: 'kvtop_thread_seconds_total{instance="a", state="on_cpu"}'
        values: 0+10x15
      - series: 'kvtop_thread_seconds_total{instance="a", state="runnable"}'
        values: 0+40x15
      - series: 'kvtop_thread_seconds_total{instance="a", state="idle"}'
        values: 0+600x15
      - series: 'kvtop_thread_seconds_total{instance="busy", state="on_cpu"}'
        values: 0+50x15
      - series: 'kvtop_thread_seconds_total{instance="busy", state="runnable"}'
        values: 0+10x15
      - series: 'kvtop_thread_seconds_total{instance="idle", state="on_cpu"}'
        values: 0+1x15
      - series: 'kvtop_thread_seconds_total{instance="idle", state="runnable"}'
        values: 0+2x15
    alert_rule_test:
      - alertname: KvtopCpuStarvation
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: Threads on a wait for a CPU for over half of their active time

  - name: only a slow route with enough requests alerts
    interval: 1m
    input_series:
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /slow", le="0.25"}'
        values: 0+540x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /slow", le="2.5"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /slow", le="+Inf"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_count{instance="a", route="GET /slow"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /fast", le="0.25"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /fast", le="2.5"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /fast", le="+Inf"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_count{instance="a", route="GET /fast"}'
        values: 0+600x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /rare", le="0.25"}'
        values: 0+0x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /rare", le="2.5"}'
        values: 0+6x15
      - series: 'kvtop_request_duration_seconds_bucket{instance="a", route="GET /rare", le="+Inf"}'
        values: 0+6x15
      - series: 'kvtop_request_duration_seconds_count{instance="a", route="GET /rare"}'
        values: 0+6x15
    alert_rule_test:
      - alertname: KvtopSlowRoute
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, route: GET /slow, severity: warning}
            exp_annotations:
              summary: p99 of GET /slow on a is above 500 ms

  - name: a hanging server alerts
    interval: 1m
    input_series:
      - series: 'kvtop_request_oldest_unanswered_seconds{instance="a"}'
        values: 5+60x3
      - series: 'kvtop_request_oldest_unanswered_seconds{instance="b"}'
        values: 2x3
    alert_rule_test:
      - alertname: KvtopRequestsStuck
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: Requests on a have waited for over 10 s

  - name: one isolated node is not a cluster without a leader
    interval: 1m
    input_series:
      - series: 'kvtop_raft_has_leader{instance="a", node="node0"}'
        values: 0x3
      - series: 'kvtop_raft_has_leader{instance="a", node="node1"}'
        values: 0x3
      - series: 'kvtop_raft_has_leader{instance="b", node="node0"}'
        values: 0x3
      - series: 'kvtop_raft_has_leader{instance="b", node="node1"}'
        values: 1x3
    alert_rule_test:
      - alertname: KvtopRaftNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: No node that a watches knows a leader

  - name: a quick restart is not a node that is down
    interval: 1m
    input_series:
      - series: 'kvtop_raft_node_up{node="node0"}'
        values: 1 0 0 0
      - series: 'kvtop_raft_node_up{node="node1"}'
        values: 1 1 1 0
    alert_rule_test:
      - alertname: KvtopRaftNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {node: node0, severity: warning}
            exp_annotations:
              summary: node0 is down or does not respond

  - name: a single election does not alert
    interval: 1m
    input_series:
      - series: 'kvtop_raft_elections_total{instance="a"}'
        values: 0+1x15
      - series: 'kvtop_raft_elections_total{instance="b"}'
        values: 0x7 1x7
    alert_rule_test:
      - alertname: KvtopRaftFrequentElections
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: The cluster that a watches had over 3 elections in 15 minutes

  - name: a single failed push does not alert
    interval: 1m
    input_series:
      - series: 'kvtop_push_failures_total{instance="a"}'
        values: 0+1x20
      - series: 'kvtop_push_failures_total{instance="b"}'
        values: 0x14 1x5
    alert_rule_test:
      - alertname: KvtopPushFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: a cannot push to ClickHouse; its log says why

  - name: a spool alerts before it drops data
    interval: 1m
    input_series:
      - series: 'kvtop_push_spool_bytes{instance="a"}'
        values: 70 90
      - series: 'kvtop_push_spool_limit_bytes{instance="a"}'
        values: 100 100
    alert_rule_test:
      - alertname: KvtopSpoolNearlyFull
        eval_time: 0m
      - alertname: KvtopSpoolNearlyFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: The spool of a is over 80% full
