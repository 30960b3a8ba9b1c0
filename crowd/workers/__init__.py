"""Worker processes that serve producers' requests; `node.workers` sets their number.

The main process supervises them (`crowd.workers.supervisor`), receives their messages
(`crowd.workers.worker_handle`) and passes those to its proposer. A worker (``python -m
crowd.workers``) runs the same ingress as a node without workers (`crowd.producers.ingress`), with a
message log that forwards to the main process over a socket (`crowd.workers.proposal_client`).
"""
