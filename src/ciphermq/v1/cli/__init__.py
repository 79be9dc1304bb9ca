"""The commands of CipherMQ 1.x.

``ciphermq sender`` continues a file with `file_lines.py`, `position.py` and `rotations.py`.
"""
