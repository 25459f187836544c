"""Coverage-guided fuzzing of the project's own parsers, without a network."""
