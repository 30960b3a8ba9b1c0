"""twistd plugin: ``twistd -n crowd`` runs the service that `crowd.service` builds."""

from twisted.application.service import ServiceMaker

crowd = ServiceMaker(
    "crowd",
    "crowd.plugin",
    "A replicated, durable HTTP ingestion proxy.",
    "crowd",
)
