# promtool test rules alerts-test.yml
# Checks that each alert fires after its delay, and clears.
rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: nodes and leaders
    interval: 15s
    input_series:
      - {series: 'up{job="crowd-eu", instance="a"}', values: "1x20 0x20 1x20"}
      - {series: 'up{job="other", instance="x"}', values: "0x60"}
      - {series: 'crowd_node_ready{job="crowd-eu", instance="b"}', values: "1x20 0x20 1x20"}
      - {series: 'crowd_raft_leader{job="crowd-eu", instance="a"}', values: "1x20 0x40"}
      - {series: 'crowd_raft_leader{job="crowd-eu", instance="b"}', values: "0x40 1x20"}
      - {series: 'crowd_raft_leader{job="crowd-us", instance="c"}', values: "1x60"}
    alert_rule_test:
      - {alertname: CrowdNodeDown, eval_time: 6m, exp_alerts: []}
      - alertname: CrowdNodeDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: crowd-eu, instance: a, severity: ticket}
            exp_annotations:
              summary: a is unreachable
              runbook_url: docs/reference/alerts.md#crowdnodedown
      - {alertname: CrowdNodeDown, eval_time: 12m, exp_alerts: []}
      - alertname: CrowdNodeNotReady
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: crowd-eu, instance: b, severity: ticket}
            exp_annotations:
              summary: "b is running but not ready: see its /readyz"
              runbook_url: docs/reference/alerts.md#crowdnodenotready
      - {alertname: CrowdNodeNotReady, eval_time: 12m, exp_alerts: []}
      - alertname: CrowdNoLeader
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: crowd-eu, severity: page}
            exp_annotations:
              summary: "crowd-eu has no leader: all messages are rejected"
              runbook_url: docs/reference/alerts.md#crowdnoleader
      - {alertname: CrowdNoLeader, eval_time: 12m, exp_alerts: []}

  - name: routes
    interval: 15s
    input_series:
      - {series: 'crowd_route_rejecting{job="crowd-eu", instance="a", route="/hooks", problem="wrong-signature", kind="regression"}', values: "1x30 stale"}
      - {series: 'crowd_route_rejecting{job="crowd-eu", instance="a", route="/new", problem="schema-mismatch", kind="new"}', values: "1x30 stale"}
    alert_rule_test:
      - alertname: CrowdRouteRejecting
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: crowd-eu, route: /hooks, problem: wrong-signature, severity: page}
            exp_annotations:
              summary: "Route /hooks is rejecting most requests with wrong-signature: run crowd rejected"
              runbook_url: docs/reference/alerts.md#crowdrouterejecting
      - {alertname: CrowdRouteRejecting, eval_time: 9m, exp_alerts: []}
      - alertname: CrowdRouteNeverAccepted
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: crowd-eu, route: /new, problem: schema-mismatch, severity: ticket}
            exp_annotations:
              summary: "Route /new has only rejected requests, with schema-mismatch: run crowd rejected"
              runbook_url: docs/reference/alerts.md#crowdrouteneveraccepted
      - {alertname: CrowdRouteNeverAccepted, eval_time: 9m, exp_alerts: []}

  - name: a member that service discovery no longer lists
    interval: 15s
    input_series:
      - {series: 'up{job="crowd", instance="a"}', values: "1x60"}
      - {series: 'up{job="crowd", instance="b"}', values: "1x60"}
      - {series: 'up{job="crowd", instance="c"}', values: "1x20 stale"}
      - {series: 'crowd_member_connected{job="crowd", instance="a", member="c"}', values: "1x20 0x20 stale"}
      - {series: 'crowd_member_connected{job="crowd", instance="b", member="c"}', values: "1x20 0x20 stale"}
      # One broken link is not enough.
      - {series: 'crowd_member_connected{job="crowd", instance="a", member="d"}', values: "0x60"}
      - {series: 'crowd_member_connected{job="crowd", instance="b", member="d"}', values: "1x60"}
      # Prometheus reports this node itself, so it alerts only once.
      - {series: 'up{job="crowd-static", instance="z:2106"}', values: "1x20 0x20 1x20"}
      - {series: 'crowd_member_connected{job="crowd-static", instance="y:2106", member="z"}', values: "1x20 0x20 1x20"}
    alert_rule_test:
      - {alertname: CrowdNodeDown, eval_time: 6m, exp_alerts: []}
      - alertname: CrowdNodeDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: crowd, member: c, severity: ticket}
            exp_annotations:
              summary: c is unreachable
              runbook_url: docs/reference/alerts.md#crowdnodedown
          - exp_labels: {job: crowd-static, instance: "z:2106", severity: ticket}
            exp_annotations:
              summary: z:2106 is unreachable
              runbook_url: docs/reference/alerts.md#crowdnodedown
      - {alertname: CrowdNodeDown, eval_time: 12m, exp_alerts: []}

  - name: consumers
    interval: 1m
    input_series:
      - {series: 'crowd_consumer_trouble{job="crowd", instance="a", consumer="api", kind="held"}', values: "0x10 1x20 0x10"}
      - {series: 'crowd_consumer_trouble{job="crowd", instance="a", consumer="api", kind="stuck"}', values: "0x10 1x20 0x10"}
      - {series: 'crowd_consumer_oldest_seconds{job="crowd", instance="a", consumer="api"}', values: "0+60x30 0x10"}
      - {series: 'crowd_consumer_oldest_seconds{job="crowd", instance="a", consumer="paused"}', values: "0+60x40"}
      - {series: 'crowd_consumer_paused{job="crowd", instance="a", consumer="api"}', values: "0x40"}
      - {series: 'crowd_consumer_paused{job="crowd", instance="a", consumer="paused"}', values: "1x40"}
      - {series: 'crowd_consumer_letters{job="crowd", instance="a", consumer="api", state="dead"}', values: "7x10 8x30"}
      - {series: 'crowd_consumer_redelivery_messages{job="crowd", instance="a", consumer="api"}', values: "6x30 0x10"}
      - {series: 'crowd_consumer_redelivery_messages{job="crowd", instance="a", consumer="paused"}', values: "6x40"}
      - {series: 'crowd_removed_consumer_dead_letters{job="crowd", instance="a", consumer="old"}', values: "2x30 stale"}
      - {series: 'crowd_retry_after_seconds{job="crowd", instance="a"}', values: "0x10 30x10 0x20"}
      - {series: 'crowd_idempotency_evicted_total{job="crowd", instance="a"}', values: "3x10 9x30"}
    alert_rule_test:
      - {alertname: CrowdConsumerHeld, eval_time: 14m, exp_alerts: []}
      - alertname: CrowdConsumerHeld
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: page}
            exp_annotations:
              summary: "api has an open circuit breaker: delivery has stopped"
              runbook_url: docs/reference/alerts.md#crowdconsumerheld
      - {alertname: CrowdConsumerHeld, eval_time: 35m, exp_alerts: []}
      - alertname: CrowdConsumerFull
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: page}
            exp_annotations:
              summary: api has a full dead-letter queue
              runbook_url: docs/reference/alerts.md#crowdconsumerfull
      - {alertname: CrowdConsumerFull, eval_time: 35m, exp_alerts: []}
      - {alertname: CrowdMessagesWait, eval_time: 15m, exp_alerts: []}
      - alertname: CrowdMessagesWait
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: ticket}
            exp_annotations:
              summary: A message for api has been pending for 20m 0s
              runbook_url: docs/reference/alerts.md#crowdmessageswait
      - {alertname: CrowdMessagesWait, eval_time: 35m, exp_alerts: []}
      - {alertname: CrowdRedeliveryPending, eval_time: 14m, exp_alerts: []}
      - alertname: CrowdRedeliveryPending
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: ticket}
            exp_annotations:
              summary: api has not received its parked or replayed messages
              runbook_url: docs/reference/alerts.md#crowdredeliverypending
      - {alertname: CrowdRedeliveryPending, eval_time: 35m, exp_alerts: []}
      - alertname: CrowdRemovedConsumerDeadLetters
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: old, severity: ticket}
            exp_annotations:
              summary: The removed consumer old has dead letters
              runbook_url: docs/reference/alerts.md#crowdremovedconsumerdeadletters
      - {alertname: CrowdRemovedConsumerDeadLetters, eval_time: 35m, exp_alerts: []}
      - {alertname: CrowdDeadLetters, eval_time: 9m, exp_alerts: []}
      - alertname: CrowdDeadLetters
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: ticket}
            exp_annotations:
              summary: api has new dead letters
              runbook_url: docs/reference/alerts.md#crowddeadletters
      - {alertname: CrowdDeadLetters, eval_time: 35m, exp_alerts: []}
      - alertname: CrowdProducersRefused
        eval_time: 14m
        exp_alerts:
          - exp_labels: {job: crowd, severity: page}
            exp_annotations:
              summary: "crowd is rejecting messages with 503: a backlog or a disk is full"
              runbook_url: docs/reference/alerts.md#crowdproducersrefused
      - {alertname: CrowdProducersRefused, eval_time: 25m, exp_alerts: []}
      - alertname: CrowdKeysForgotten
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, severity: ticket}
            exp_annotations:
              summary: crowd is evicting idempotency keys before they expire
              runbook_url: docs/reference/alerts.md#crowdkeysforgotten
      - {alertname: CrowdKeysForgotten, eval_time: 35m, exp_alerts: []}

  - name: a new redirect
    interval: 1m
    input_series:
      - series: 'crowd_consumer_new_redirects{job="crowd", instance="a", consumer="shop"}'
        values: "0x4 1x4 0x4"
    alert_rule_test:
      - {alertname: CrowdNewRedirect, eval_time: 3m, exp_alerts: []}
      - alertname: CrowdNewRedirect
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: shop, severity: ticket}
            exp_annotations:
              summary: shop redirects forms to a new location
              runbook_url: docs/reference/alerts.md#crowdnewredirect
      - {alertname: CrowdNewRedirect, eval_time: 13m, exp_alerts: []}

  - name: disks and certificates
    interval: 1m
    input_series:
      - {series: 'crowd_disk_free_bytes{job="crowd", instance="a"}', values: "2147483648x10 1073741824x20 2147483648x10"}
      - {series: 'crowd_disk_floor_bytes{job="crowd", instance="a"}', values: "1073741824x40"}
      - {series: 'crowd_disk_free_bytes{job="crowd", instance="b"}', values: "9147483648x40"}
      - {series: 'crowd_disk_floor_bytes{job="crowd", instance="b"}', values: "1073741824x40"}
      - {series: 'crowd_journal_mended_total{job="crowd", instance="a"}', values: "0x10 1x30"}
      - {series: 'crowd_journal_damaged_entries{job="crowd", instance="a"}', values: "0x40"}
      - {series: 'crowd_http_certificate_end_seconds{job="crowd", instance="a"}', values: "1210200x30 9999999x10"}
      - {series: 'crowd_peer_certificate_end_seconds{job="crowd", instance="a"}', values: "9999999x40"}
      - {series: 'crowd_peer_certificate_end_seconds{job="crowd", instance="b"}', values: "9999999x30 1210200x10"}
    alert_rule_test:
      - {alertname: CrowdDiskLow, eval_time: 10m, exp_alerts: []}
      - alertname: CrowdDiskLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: page}
            exp_annotations:
              summary: a has 1GiB of free disk space, and will soon reject messages
              runbook_url: docs/reference/alerts.md#crowddisklow
      - {alertname: CrowdDiskLow, eval_time: 35m, exp_alerts: []}
      - {alertname: CrowdDiskDamaged, eval_time: 9m, exp_alerts: []}
      - alertname: CrowdDiskDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: a found corrupt data on its disk
              runbook_url: docs/reference/alerts.md#crowddiskdamaged
      - {alertname: CrowdCertificateEnds, eval_time: 9m, exp_alerts: []}
      - alertname: CrowdCertificateEnds
        eval_time: 25m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: A certificate of a expires in 13d 23h 45m 0s
              runbook_url: docs/reference/alerts.md#crowdcertificateends
      - alertname: CrowdCertificateEnds
        eval_time: 41m
        exp_alerts:
          - exp_labels: {job: crowd, instance: b, severity: ticket}
            exp_annotations:
              summary: A certificate of b expires in 13d 23h 29m 0s
              runbook_url: docs/reference/alerts.md#crowdcertificateends

  - name: one node is down, then two, then all, and they return
    interval: 1m
    input_series:
      - {series: 'up{job="crowd", instance="a"}', values: "1x4 0x29 1x10"}
      - {series: 'up{job="crowd", instance="b"}', values: "1x14 0x19 1x10"}
      - {series: 'up{job="crowd", instance="c"}', values: "1x24 0x9 1x10"}
      - {series: 'crowd_raft_leader{job="crowd", instance="c"}', values: "1x14 0x9 stale _x9 1x10"}
      - {series: 'up{job="other", instance="x"}', values: "0x45"}
    alert_rule_test:
      - {alertname: CrowdQuorumLost, eval_time: 14m, exp_alerts: []}
      - alertname: CrowdQuorumLost
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: crowd, severity: page}
            exp_annotations:
              summary: "Half or more of the nodes of crowd are unreachable: quorum lost"
              runbook_url: docs/reference/alerts.md#crowdquorumlost
      - alertname: CrowdQuorumLost
        eval_time: 34m
        exp_alerts:
          - exp_labels: {job: crowd, severity: page}
            exp_annotations:
              summary: "Half or more of the nodes of crowd are unreachable: quorum lost"
              runbook_url: docs/reference/alerts.md#crowdquorumlost
      - {alertname: CrowdQuorumLost, eval_time: 37m, exp_alerts: []}
      - {alertname: CrowdTargetsAbsent, eval_time: 34m, exp_alerts: []}

  - name: only Prometheus is cut off from the followers
    interval: 1m
    input_series:
      - {series: 'up{job="crowd", instance="a"}', values: "1x10"}
      - {series: 'up{job="crowd", instance="b"}', values: "0x10"}
      - {series: 'up{job="crowd", instance="c"}', values: "0x10"}
      - {series: 'crowd_raft_leader{job="crowd", instance="a"}', values: "1x10"}
    alert_rule_test:
      - {alertname: CrowdQuorumLost, eval_time: 9m, exp_alerts: []}

  - name: a single node is down
    interval: 1m
    input_series:
      - {series: 'up{job="crowd", instance="a"}', values: "1x4 0x10"}
    alert_rule_test:
      - {alertname: CrowdQuorumLost, eval_time: 4m, exp_alerts: []}
      - alertname: CrowdQuorumLost
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: crowd, severity: page}
            exp_annotations:
              summary: "Half or more of the nodes of crowd are unreachable: quorum lost"
              runbook_url: docs/reference/alerts.md#crowdquorumlost

  - name: one of two clusters loses its targets
    interval: 1m
    input_series:
      - {series: 'up{job="crowd-eu", instance="a"}', values: "1x4 stale _x14 1x10"}
      - {series: 'up{job="crowd-us", instance="b"}', values: "1x30"}
    alert_rule_test:
      - {alertname: CrowdTargetsAbsent, eval_time: 4m, exp_alerts: []}
      - alertname: CrowdTargetsAbsent
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: crowd-eu, severity: page}
            exp_annotations:
              summary: "Prometheus has no target for crowd-eu: no other alert can fire"
              runbook_url: docs/reference/alerts.md#crowdtargetsabsent
      - {alertname: CrowdTargetsAbsent, eval_time: 22m, exp_alerts: []}

  - name: there is no crowd job at all
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="x"}', values: "1x10"}
    alert_rule_test:
      - alertname: CrowdTargetsAbsent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Prometheus has no target for crowd: no other alert can fire"
              runbook_url: docs/reference/alerts.md#crowdtargetsabsent

  - name: a consumer was renamed, and is removed later
    interval: 1m
    input_series:
      - {series: 'crowd_consumer_misconfigured{job="crowd", instance="a", consumer="api", kind="duplicate"}', values: "1x20 stale"}
      - {series: 'crowd_consumer_misconfigured{job="crowd", instance="a", consumer="api", kind="orphaned"}', values: "1x20 stale"}
    alert_rule_test:
      - alertname: CrowdConsumerDuplicate
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: ticket}
            exp_annotations:
              summary: "api and another consumer deliver every message twice"
              runbook_url: docs/reference/alerts.md#crowdconsumerduplicate
      - {alertname: CrowdConsumerOrphaned, eval_time: 10m, exp_alerts: []}
      - alertname: CrowdConsumerOrphaned
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: crowd, consumer: api, severity: ticket}
            exp_annotations:
              summary: "api is not in any configuration file, but still receives messages"
              runbook_url: docs/reference/alerts.md#crowdconsumerorphaned
      - {alertname: CrowdConsumerDuplicate, eval_time: 22m, exp_alerts: []}
      - {alertname: CrowdConsumerOrphaned, eval_time: 22m, exp_alerts: []}

  - name: state hashes and compaction
    interval: 1m
    input_series:
      # b lags with an older hash, then has a different hash at the same index, and is then replaced.
      - {series: 'crowd_state_hash_index{job="crowd", instance="a"}', values: "8192x30"}
      - {series: 'crowd_state_hash{job="crowd", instance="a"}', values: "281474976710655x30"}
      - {series: 'crowd_state_hash_index{job="crowd", instance="b"}', values: "4096x4 8192x25"}
      - {series: 'crowd_state_hash{job="crowd", instance="b"}', values: "7x4 281474976710654x4 281474976710655x20"}
      - {series: 'crowd_state_hash_missing{job="crowd", instance="b"}', values: "0x19 1x4 0x5"}
      - {series: 'crowd_relocation_blocked{job="crowd", instance="a"}', values: "1x9 0x20"}
    alert_rule_test:
      - {alertname: CrowdStateDiverged, eval_time: 4m, exp_alerts: []}
      - alertname: CrowdStateDiverged
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: crowd, severity: ticket}
            exp_annotations:
              summary: "A node of crowd has a different state hash, or none: run crowd status"
              runbook_url: docs/reference/alerts.md#crowdstatediverged
      - {alertname: CrowdStateDiverged, eval_time: 17m, exp_alerts: []}
      - alertname: CrowdStateDiverged
        eval_time: 23m
        exp_alerts:
          - exp_labels: {job: crowd, instance: b, severity: ticket}
            exp_annotations:
              summary: "A node of crowd has a different state hash, or none: run crowd status"
              runbook_url: docs/reference/alerts.md#crowdstatediverged
      - {alertname: CrowdStateDiverged, eval_time: 27m, exp_alerts: []}
      - {alertname: CrowdLogPinned, eval_time: 4m, exp_alerts: []}
      - alertname: CrowdLogPinned
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: crowd, severity: ticket}
            exp_annotations:
              summary: Old pending messages prevent crowd from compacting its log
              runbook_url: docs/reference/alerts.md#crowdlogpinned
      - {alertname: CrowdLogPinned, eval_time: 12m, exp_alerts: []}

  - name: upstreams and addresses
    interval: 1m
    input_series:
      - {series: 'crowd_upstream_outage_seconds{job="crowd-eu", instance="a", upstream="http://all", address="all:80"}', values: "0+60x10 stale"}
      - {series: 'crowd_upstream_address_down_seconds{job="crowd-eu", instance="a", address="all:80"}', values: "0+60x10 0x5"}
      - {series: 'crowd_upstream_address_down_seconds{job="crowd-eu", instance="a", address="one:80"}', values: "0+60x10 0x5"}
      - {series: 'crowd_upstream_address_down_seconds{job="crowd-eu", instance="b", address="one:80"}', values: "0+60x10 0x5"}
      - {series: 'crowd_consumer_address_down_seconds{job="crowd-eu", instance="a", consumer="api", address="two:80"}', values: "0+60x10 0x5"}
      - {series: 'crowd_consumer_address_down_seconds{job="crowd-eu", instance="a", consumer="crm", address="held:80"}', values: "0+60x10 0x5"}
      - {series: 'crowd_consumer_trouble{job="crowd-eu", instance="a", consumer="crm", kind="held"}', values: "1x15"}
    alert_rule_test:
      - {alertname: CrowdUpstreamDown, eval_time: 1m, exp_alerts: []}
      - alertname: CrowdUpstreamDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: crowd-eu, upstream: "http://all", severity: page}
            exp_annotations:
              summary: "Upstream http://all is down: proxied requests fail"
              runbook_url: docs/reference/alerts.md#crowdupstreamdown
      - {alertname: CrowdUpstreamDown, eval_time: 12m, exp_alerts: []}
      - {alertname: CrowdAddressDown, eval_time: 5m, exp_alerts: []}
      - alertname: CrowdAddressDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: crowd-eu, address: "one:80", severity: ticket}
            exp_annotations:
              summary: "Address one:80 has been down for 6m 0s"
              runbook_url: docs/reference/alerts.md#crowdaddressdown
          - exp_labels: {job: crowd-eu, address: "two:80", severity: ticket}
            exp_annotations:
              summary: "Address two:80 has been down for 6m 0s"
              runbook_url: docs/reference/alerts.md#crowdaddressdown
      - {alertname: CrowdAddressDown, eval_time: 12m, exp_alerts: []}

  - name: paused consumers
    interval: 1m
    input_series:
      - {series: 'crowd_consumer_paused{job="crowd-eu", instance="a", consumer="growing"}', values: "1x20 0x5"}
      - {series: 'crowd_consumer_backlog_messages{job="crowd-eu", instance="a", consumer="growing"}', values: "0+1x25"}
      - {series: 'crowd_consumer_paused{job="crowd-eu", instance="a", consumer="flat"}', values: "1x25"}
      - {series: 'crowd_consumer_backlog_messages{job="crowd-eu", instance="a", consumer="flat"}', values: "7x25"}
    alert_rule_test:
      - {alertname: CrowdConsumerPaused, eval_time: 14m, exp_alerts: []}
      - alertname: CrowdConsumerPaused
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: crowd-eu, consumer: growing, severity: ticket}
            exp_annotations:
              summary: growing is still paused, and its backlog is growing
              runbook_url: docs/reference/alerts.md#crowdconsumerpaused
      - {alertname: CrowdConsumerPaused, eval_time: 22m, exp_alerts: []}

  - name: issuers
    interval: 1m
    input_series:
      - {series: 'crowd_jwks_failing{job="crowd", instance="a"}', values: "1x9 0x5"}
    alert_rule_test:
      - {alertname: CrowdIssuerDown, eval_time: 4m, exp_alerts: []}
      - alertname: CrowdIssuerDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: a cannot fetch the signing keys of a JWT issuer
              runbook_url: docs/reference/alerts.md#crowdissuerdown
      - {alertname: CrowdIssuerDown, eval_time: 12m, exp_alerts: []}

  - name: notifications and client CAs
    interval: 1m
    input_series:
      - {series: 'crowd_notify_failing{job="crowd", instance="a"}', values: "1x9 0x5"}
      - {series: 'crowd_http_client_ca_end_seconds{job="crowd", instance="a"}', values: "87120x15"}
    alert_rule_test:
      - alertname: CrowdNotificationsFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: a cannot send notifications
              runbook_url: docs/reference/alerts.md#crowdnotificationsfailing
      - {alertname: CrowdNotificationsFailing, eval_time: 12m, exp_alerts: []}
      - alertname: CrowdCertificateEnds
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: A certificate of a expires in 1d 0h 0m 0s
              runbook_url: docs/reference/alerts.md#crowdcertificateends
