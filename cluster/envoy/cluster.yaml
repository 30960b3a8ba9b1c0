# An upstream cluster with the PROXY protocol, for static_resources: docs/operate/load-balancers.md
# Add an endpoint for each node.
clusters:
  - name: crowd
    type: STRICT_DNS
    connect_timeout: 2s
    lb_policy: LEAST_REQUEST
    load_assignment:
      cluster_name: crowd
      endpoints:
        - lb_endpoints:
            - endpoint:
                address: { socket_address: { address: a.internal, port_value: 2110 } }
                health_check_config: { port_value: 2106 }
    health_checks:
      - timeout: 1s
        interval: 1s
        unhealthy_threshold: 2
        healthy_threshold: 2
        http_health_check: { path: /readyz }
        transport_socket_match_criteria: { probe: true }
    transport_socket:
      name: envoy.transport_sockets.upstream_proxy_protocol
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport
        config: { version: V2 }
        transport_socket:
          name: envoy.transport_sockets.raw_buffer
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
    transport_socket_matches:         # health checks must not send the PROXY header
      - name: probe
        match: { probe: true }
        transport_socket:
          name: envoy.transport_sockets.raw_buffer
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
