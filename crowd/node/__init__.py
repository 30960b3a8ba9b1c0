"""Per-process services of a node: reloading, alerts, response waits and reactor tuning."""
