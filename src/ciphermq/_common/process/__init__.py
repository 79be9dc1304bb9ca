"""What belongs to the whole process: forks, signals, threads and the debugger."""
