"""Sends notices and questions between a cluster's servers, and counts the live servers."""
