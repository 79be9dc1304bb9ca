"""The views of the operators' web page."""
