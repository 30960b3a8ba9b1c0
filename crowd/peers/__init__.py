"""The peer protocol: messages, connections and mutual TLS between nodes."""
