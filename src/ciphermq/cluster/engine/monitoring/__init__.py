"""Finds and reports a cluster's problems: outages, backlogs and harmful policies."""
