"""A problem of a cluster, with its recommended fix."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem and the advice for it.

    Attributes:
        text: A short statement of what is wrong.
        advice: What to do, in whole sentences. A command that the user can copy comes last.
        grave: Commits are impossible, or one more failure would stop them.
        advisory: The problem is no fault of the cluster, and so does not make it degraded.
    """

    text: str
    advice: str
    grave: bool = False
    advisory: bool = False

    def __str__(self) -> str:
        return f"{self.text}\n  -> {self.advice}"


class OmissionFinding(Finding):
    """A copy works, but leaves out databases. That makes it no less safe to restart a node."""

    __slots__ = ()
