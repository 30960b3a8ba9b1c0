"""Socket utilities: TLS files, descriptor limits, DNS, framing, child processes and error text."""
