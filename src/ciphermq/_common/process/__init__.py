"""Handles forks, signals, threads and debuggers, each of which affects the whole process."""
