"""Coverage-guided fuzzing of our parsers. README.md says how to run it."""
