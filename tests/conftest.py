"""Hypothesis settings: the same cases in every run, regardless of the machine's speed."""

from hypothesis import HealthCheck, settings

HOWEVER_SLOW = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}

settings.register_profile("same-cases", derandomize=True, **HOWEVER_SLOW)
settings.register_profile("new-cases", derandomize=False, **HOWEVER_SLOW)  # for tests/new-cases
settings.load_profile("same-cases")
