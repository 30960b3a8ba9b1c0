"""The module that ``twistd`` loads. A reload or log rotation must not kill its slow imports."""

from signal import SIGHUP, SIGUSR1

from crowd.node.startup_signals import signals_ignored

with signals_ignored(SIGHUP, SIGUSR1):
    from crowd.service import Options, makeService

__all__ = ["Options", "makeService"]
