"""Coverage-guided fuzzing of our parsers. docs/internals/fuzzing.md says how to run it."""
