"""Optional child processes that send the leader's HTTP deliveries (``node.senders``).

Scheduling, retries and outcomes stay in the node. Each consumer uses exactly one process, which
runs its `HTTPSender`, so it still has one connection pool and one access token.
"""
