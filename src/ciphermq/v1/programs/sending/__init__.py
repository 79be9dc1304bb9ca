"""The parts of the 1.x sender. `ciphermq.v1.programs.sender` puts them together."""
