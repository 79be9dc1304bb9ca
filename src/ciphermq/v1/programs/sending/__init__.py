"""The parts of the 1.x sender. `ciphermq.v1.programs.sender` puts them together.

`line_ranges.py` has the lines that ``--lines`` selects, and `unsent_lines.py` has those that a
stopped sender names as missing.
"""
