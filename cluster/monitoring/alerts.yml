# Runbook: docs/reference/alerts.md
# Severity "page": producers are rejected or delivery has stopped. Severity "ticket": not urgent.
groups:
  - name: crowd
    rules:
      # With service discovery, a node that is gone has no `up` series, but its peers report it.
      - alert: CrowdNodeDown
        expr: >-
          up{job=~"crowd.*"} == 0
          or (max by (job, member) (crowd_member_connected) == 0 unless on (job) up{job=~"crowd.*"} == 0)
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.instance $labels.member }} is unreachable"
          runbook_url: docs/reference/alerts.md#crowdnodedown

      - alert: CrowdNodeNotReady
        expr: crowd_node_ready == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is running but not ready: see its /readyz"
          runbook_url: docs/reference/alerts.md#crowdnodenotready

      # Needs no metric from a node, so it fires when all are down. A reachable leader proves a quorum.
      - alert: CrowdQuorumLost
        expr: >-
          avg by (job) (up{job=~"crowd.*"}) <= 0.5
          unless max by (job) (crowd_raft_leader) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Half or more of the nodes of {{ $labels.job }} are unreachable: quorum lost"
          runbook_url: docs/reference/alerts.md#crowdquorumlost

      # A job that lost all its targets within the last day, or no crowd job at all.
      - alert: CrowdTargetsAbsent
        expr: >-
          (group by (job) (max_over_time(up{job=~"crowd.*"}[1d])) unless group by (job) (up{job=~"crowd.*"}))
          or on () absent(up{job=~"crowd.*"})
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Prometheus has no target for {{ or $labels.job \"crowd\" }}: no other alert can fire"
          runbook_url: docs/reference/alerts.md#crowdtargetsabsent

      - alert: CrowdNoLeader
        expr: max by (job) (crowd_raft_leader) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has no leader: all messages are rejected"
          runbook_url: docs/reference/alerts.md#crowdnoleader

      - alert: CrowdProducersRefused
        expr: max by (job) (crowd_retry_after_seconds) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} is rejecting messages with 503: a backlog or a disk is full"
          runbook_url: docs/reference/alerts.md#crowdproducersrefused

      # Each node decides this itself, because only it can tell scanners from senders.
      - alert: CrowdRouteRejecting
        expr: max by (job, route, problem) (crowd_route_rejecting{kind="regression"}) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Route {{ $labels.route }} is rejecting most requests with {{ $labels.problem }}: run crowd rejected"
          runbook_url: docs/reference/alerts.md#crowdrouterejecting

      - alert: CrowdRouteNeverAccepted
        expr: max by (job, route, problem) (crowd_route_rejecting{kind="new"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Route {{ $labels.route }} has only rejected requests, with {{ $labels.problem }}: run crowd rejected"
          runbook_url: docs/reference/alerts.md#crowdrouteneveraccepted

      # These two metrics grow only with further failures, so the rules need no delay.
      - alert: CrowdUpstreamDown
        expr: max by (job, upstream) (crowd_upstream_outage_seconds) > 60
        labels: {severity: page}
        annotations:
          summary: "Upstream {{ $labels.upstream }} is down: proxied requests fail"
          runbook_url: docs/reference/alerts.md#crowdupstreamdown

      - alert: CrowdAddressDown
        expr: >-
          max by (job, address) (
            crowd_upstream_address_down_seconds > 300
              unless on (job, instance, address) crowd_upstream_outage_seconds > 60
            or crowd_consumer_address_down_seconds > 300
              unless on (job, consumer) crowd_consumer_trouble{kind="held"} == 1
          )
        labels: {severity: ticket}
        annotations:
          summary: "Address {{ $labels.address }} has been down for {{ $value | humanizeDuration }}"
          runbook_url: docs/reference/alerts.md#crowdaddressdown

      - alert: CrowdConsumerHeld
        expr: max by (job, consumer) (crowd_consumer_trouble{kind="held"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} has an open circuit breaker: delivery has stopped"
          runbook_url: docs/reference/alerts.md#crowdconsumerheld

      - alert: CrowdConsumerFull
        expr: max by (job, consumer) (crowd_consumer_trouble{kind=~"no_room|stuck"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.consumer }} has a full dead-letter queue"
          runbook_url: docs/reference/alerts.md#crowdconsumerfull

      - alert: CrowdConsumerDuplicate
        expr: max by (job, consumer) (crowd_consumer_misconfigured{kind="duplicate"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} and another consumer deliver every message twice"
          runbook_url: docs/reference/alerts.md#crowdconsumerduplicate

      - alert: CrowdConsumerOrphaned
        expr: max by (job, consumer) (crowd_consumer_misconfigured{kind="orphaned"}) == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} is not in any configuration file, but still receives messages"
          runbook_url: docs/reference/alerts.md#crowdconsumerorphaned

      - alert: CrowdMessagesWait
        expr: >-
          max by (job, consumer) (crowd_consumer_oldest_seconds) > 900
          unless max by (job, consumer) (crowd_consumer_paused) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "A message for {{ $labels.consumer }} has been pending for {{ $value | humanizeDuration }}"
          runbook_url: docs/reference/alerts.md#crowdmessageswait

      - alert: CrowdRedeliveryPending
        expr: >-
          max by (job, consumer) (crowd_consumer_redelivery_messages) > 0
          unless max by (job, consumer) (crowd_consumer_paused) == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} has not received its parked or replayed messages"
          runbook_url: docs/reference/alerts.md#crowdredeliverypending

      - alert: CrowdConsumerPaused
        expr: >-
          max by (job, consumer) (
            crowd_consumer_backlog_messages > min_over_time(crowd_consumer_backlog_messages[1h])
              and crowd_consumer_paused == 1
          )
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} is still paused, and its backlog is growing"
          runbook_url: docs/reference/alerts.md#crowdconsumerpaused

      - alert: CrowdRemovedConsumerDeadLetters
        expr: max by (job, consumer) (crowd_removed_consumer_dead_letters) > 0
        labels: {severity: ticket}
        annotations:
          summary: "The removed consumer {{ $labels.consumer }} has dead letters"
          runbook_url: docs/reference/alerts.md#crowdremovedconsumerdeadletters

      - alert: CrowdDeadLetters
        expr: max by (job, consumer) (delta(crowd_consumer_letters{state="dead"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} has new dead letters"
          runbook_url: docs/reference/alerts.md#crowddeadletters

      - alert: CrowdNewRedirect
        expr: max by (job, consumer) (crowd_consumer_new_redirects) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.consumer }} redirects forms to a new location"
          runbook_url: docs/reference/alerts.md#crowdnewredirect

      - alert: CrowdKeysForgotten
        expr: max by (job) (increase(crowd_idempotency_evicted_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }} is evicting idempotency keys before they expire"
          runbook_url: docs/reference/alerts.md#crowdkeysforgotten

      - alert: CrowdDiskLow
        expr: crowd_disk_free_bytes < 2 * crowd_disk_floor_bytes
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space, and will soon reject messages"
          runbook_url: docs/reference/alerts.md#crowddisklow

      - alert: CrowdDiskDamaged
        expr: increase(crowd_journal_mended_total[1d]) > 0 or crowd_journal_damaged_entries > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} found corrupt data on its disk"
          runbook_url: docs/reference/alerts.md#crowddiskdamaged

      # Nodes at the same index have the same hash, so there cannot be more hashes than indexes.
      - alert: CrowdStateDiverged
        expr: |
          crowd_state_hash_missing == 1
            or max_over_time((
              count by (job) (count_values by (job) ("hash", crowd_state_hash))
                - count by (job) (count_values by (job) ("index", crowd_state_hash_index))
            )[5m:15s]) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "A node of {{ $labels.job }} has a different state hash, or none: run crowd status"
          runbook_url: docs/reference/alerts.md#crowdstatediverged

      - alert: CrowdLogPinned
        expr: max by (job) (crowd_relocation_blocked) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Old pending messages prevent {{ $labels.job }} from compacting its log"
          runbook_url: docs/reference/alerts.md#crowdlogpinned

      - alert: CrowdIssuerDown
        expr: crowd_jwks_failing > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the signing keys of a JWT issuer"
          runbook_url: docs/reference/alerts.md#crowdissuerdown

      - alert: CrowdNotificationsFailing
        expr: crowd_notify_failing == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot send notifications"
          runbook_url: docs/reference/alerts.md#crowdnotificationsfailing

      - alert: CrowdCertificateEnds
        expr: |
          crowd_http_certificate_end_seconds - time() < 14 * 86400
            or crowd_http_client_ca_end_seconds - time() < 14 * 86400
            or crowd_peer_certificate_end_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/reference/alerts.md#crowdcertificateends

      # For daily backups. Only the node that served a backup reports it, and that node may be down now.
      - alert: CrowdBackupTooOld
        expr: time() - max by (job) (max_over_time(crowd_last_backup_timestamp_seconds[26h])) > 26 * 3600
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }} has had no verified backup for more than 26 hours"
          runbook_url: docs/reference/alerts.md#crowdbackuptooold
