"""The format of the problems that a node reports about itself, in `StatusReply.problems` and in its log."""

CORRUPTION_PAGE = "docs/operations/corruption.md"
ACCESS_ADVICE = "check the owner and the permissions of the node's files, and its limits on open files and memory"
_ADVICE_SEPARATOR = ". To fix this, "


def format_problem(statement: str, advice: str) -> str:
    """Join a statement and its advice into one line. `advice` starts with a verb in the imperative."""
    return f"{statement}{_ADVICE_SEPARATOR}{advice}"


def split_problem(problem: str) -> tuple[str, str]:
    """Return the statement and the advice. The advice is empty for a plain error."""
    statement, _, advice = problem.partition(_ADVICE_SEPARATOR)
    return statement, advice
