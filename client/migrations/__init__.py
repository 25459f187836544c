"""Online schema migrations: an application's numbered steps, applied while the database is in use."""

from raftstorage.client.migrations.runner import StepFailed, migrate, step_states
from raftstorage.client.migrations.state import StepState
from raftstorage.client.migrations.steps import Steps

__all__ = ["StepFailed", "StepState", "Steps", "migrate", "step_states"]
