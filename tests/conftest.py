"""Hypothesis settings: the same cases in every run, regardless of the machine's speed."""

from hypothesis import HealthCheck, settings

NO_TIME_LIMITS = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}

settings.register_profile("same-cases", derandomize=True, **NO_TIME_LIMITS)
settings.register_profile("new-cases", derandomize=False, **NO_TIME_LIMITS)  # for tests/new-cases
settings.load_profile("same-cases")
