"""twistd plugin: ``twistd -n crowd`` runs the service that `crowd.service` builds."""

from twisted.application.service import ServiceMaker

crowd = ServiceMaker(
    "crowd",
    "crowd.service",
    "An HTTP front door that never loses what it has acknowledged.",
    "crowd",
)
