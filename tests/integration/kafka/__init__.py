"""Apache Kafka for the tests: three real brokers, their tools, and Java clients."""
