"""Seals what clients publish, and opens what they consume. A proxy imports this package only if it
has sealing rules.
"""
