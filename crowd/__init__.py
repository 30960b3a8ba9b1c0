"""crowd: a replicated HTTP ingestion proxy that never loses an acknowledged message.

``docs/internals/architecture.md`` describes the subpackages and the direction of their imports.
"""

__version__ = "0.5.1.dev0"
